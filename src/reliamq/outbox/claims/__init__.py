"""The claim queries, which find the outbox rows that a relay may send now, for each database.

The statistics of a table that is usually empty say nothing about a backlog. Each query is therefore written so that the
planner uses the index, however wrong its row estimates are (O6).

In all methods, `excluded` names the topics that are backing off. Their rows are ignored.
"""

from __future__ import annotations

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL
from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from reliamq.outbox.claims.rows import Rows
lazy from reliamq.outbox.claims.mysql import MysqlClaims
lazy from reliamq.outbox.claims.sqlite import SqliteClaims

__all__ = ["claims_on"]


def claims_on(engine: AsyncEngine, rows: Rows) -> PostgresqlClaims | PlainClaims:
    """Return the claim queries for the engine's database."""
    if engine.dialect.name == "postgresql":
        return PostgresqlClaims(engine, rows)
    return MysqlClaims(rows) if engine.dialect.name in MYSQL else SqliteClaims(rows)
