"""The queries that find the outbox rows which a relay may send now, written for each database.

A database plans a query by its statistics.  For a table that is mostly empty, they say nothing about a backlog.  So
each query is written in a way that makes the database use the index, however wrong it guesses the number of rows (O6).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import MYSQL
from reliamq.outbox.claims.mysql import MysqlClaims
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from reliamq.outbox.claims.rows import Rows
from reliamq.outbox.claims.sqlite import SqliteClaims

__all__ = ["Claims", "claims_on"]


class Claims(Protocol):
    """The queries by which an outbox takes rows for a relay, written for one kind of database."""

    async def prepare(self, *, idle: bool) -> None:
        """Find out where the next claim begins to read each bucket.  idle: True if the last claim found no row."""
        ...

    def forget(self) -> None:
        """After rows were put back into the outbox, make the next claim read each bucket from its beginning."""
        ...

    async def plan_settlement(self, connection: AsyncConnection) -> None:
        """Until the transaction ends, make the database find rows by an index, and not read the whole table."""
        ...

    async def anything(self, connection: AsyncConnection, resting: Sequence[str]) -> bool:
        """Return whether there is a row to send now, in a topic that is not `resting`."""
        ...

    async def lease(
        self, connection: AsyncConnection, relay: str, seconds: float, resting: Sequence[str], *, shares: bool
    ) -> Sequence[int]:
        """Lease to a relay the free buckets that have rows to send, and return their numbers.

        seconds: how long the lease lasts.  resting: topics whose rows do not count.
        shares: take only the half that has been free longest, so that other relays find some too.
        """
        ...

    async def first_rows(
        self, connection: AsyncConnection, buckets: Sequence[int], limit: int, max_bytes: int, resting: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """Return the first rows to send in these buckets, ordered by position, as values of `Rows.columns`.

        limit: the most rows of all buckets together.  resting: topics whose rows are left out.
        max_bytes: when the bodies together have this size, no more rows are taken.
        """
        ...

    async def has_synchronous_standby(self, connection: AsyncConnection) -> bool:
        """Return whether commits wait for a standby.  Call this after `lease`."""
        ...


def claims_on(engine: AsyncEngine, rows: Rows) -> Claims:
    """Return the queries that are written for the engine's database."""
    if engine.dialect.name == "postgresql":
        return PostgresqlClaims(engine, rows)
    return MysqlClaims(rows) if engine.dialect.name in MYSQL else SqliteClaims(rows)
