"""The claim queries, which find the outbox rows that a relay may send now, for each database.

The statistics of a table that is usually empty say nothing about a backlog. Each query is therefore written so that the
planner uses the index, however wrong its row estimates are (O6).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import MYSQL
from reliamq.outbox.autocommit import Executor
from reliamq.outbox.claims.mysql import MysqlClaims
from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from reliamq.outbox.claims.rows import Rows
from reliamq.outbox.claims.sqlite import SqliteClaims

__all__ = ["Claims", "claims_on"]


class Claims(Protocol):
    """The database-specific queries with which a relay claims rows.

    In all methods, `excluded` names the topics that are backing off. Their rows are ignored. Leasing is not
    part of this protocol, because it takes one statement on PostgreSQL and a transaction on other databases.
    """

    async def prepare(self, *, idle: bool) -> None:
        """Determine where the next claim starts reading each bucket. `idle` means that the last claim was empty."""
        ...

    def reset(self) -> None:
        """Make the next claim read each bucket from the start. Call this after a requeue or a replay."""
        ...

    async def plan_settlement(self, connection: AsyncConnection) -> None:
        """Make the planner use indexes instead of table scans until the transaction ends."""
        ...

    async def has_sendable_rows(self, connection: Executor, excluded: Sequence[str]) -> bool:
        """Return whether any row can be sent now."""
        ...

    async def first_rows(
        self, connection: Executor, buckets: Sequence[int], limit: int, max_bytes: int, excluded: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """Return the first sendable rows of the buckets, ordered by position, as values of `Rows.columns`.

        Args:
            connection: The connection to read with.
            buckets: The leased buckets.
            limit: The maximum number of rows across all buckets.
            max_bytes: No further rows are returned once the bodies reach this total size.
            excluded: The topics to ignore.
        """
        ...


def claims_on(engine: AsyncEngine, rows: Rows) -> PostgresqlClaims | PlainClaims:
    """Return the claim queries for the engine's database."""
    if engine.dialect.name == "postgresql":
        return PostgresqlClaims(engine, rows)
    return MysqlClaims(rows) if engine.dialect.name in MYSQL else SqliteClaims(rows)
