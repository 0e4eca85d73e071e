"""The queries by which a relay claims rows of the outbox on SQLite."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from sqlalchemy import Select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.rows import Rows, resting_parameters

__all__ = ["SqliteClaims"]


class SqliteClaims(PlainClaims):
    """See `reliamq.outbox.claims.Claims`."""

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows, _first)

    async def free_buckets(self, connection: AsyncConnection, relay: str, resting: Sequence[str]) -> Sequence[int]:
        """See `PlainClaims.free_buckets`."""
        parameters = {"relay": relay, **resting_parameters(resting)}
        return (await connection.scalars(_free_buckets(self._rows, bool(resting)), parameters)).all()


def _first(rows: Rows, bucket: Any, limit: Any, some_rest: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's first rows to send.  some_rest: True leaves out resting topics."""
    return rows.first_positions(bucket, *rows.may_go(some_rest)).limit(limit)


@cache
def _free_buckets(rows: Rows, some_rest: bool) -> Select[int]:
    return rows.free_buckets(_first(rows, rows.lease_of.bucket, 1, some_rest).scalar_subquery().is_not(None))
