"""The queries by which a relay claims rows of the outbox on SQLite."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.rows import first_positions, free_buckets, may_go, resting_parameters
from reliamq.outbox.table import OutboxLease, OutboxMessage

__all__ = ["SqliteClaims"]

row, lease_of = OutboxMessage, OutboxLease


class SqliteClaims(PlainClaims):
    """See :class:`reliamq.outbox.claims.Claims`."""

    def __init__(self) -> None:
        super().__init__(_first)

    async def free_buckets(self, connection: AsyncConnection, relay: str, resting: Sequence[str]) -> Sequence[int]:
        """See :meth:`PlainClaims.free_buckets`."""
        parameters = {"relay": relay, **resting_parameters(resting)}
        return (await connection.scalars(_FREE_BUCKETS[bool(resting)], parameters)).all()


def _first(bucket: Any, limit: Any, some_rest: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's first rows to send.  some_rest: True leaves out resting topics."""
    return first_positions(bucket, *may_go(some_rest)).limit(limit)


_FREE_BUCKETS = {
    some_rest: free_buckets(_first(lease_of.bucket, 1, some_rest).scalar_subquery().is_not(None))
    for some_rest in (False, True)
}
