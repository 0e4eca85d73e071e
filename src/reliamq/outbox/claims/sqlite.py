"""Claim queries for SQLite."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from sqlalchemy import Select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.rows import Rows, exclusion_parameters

__all__ = ["SqliteClaims"]


class SqliteClaims(PlainClaims):
    """The claim queries of SQLite."""

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows, _first)

    async def free_buckets(self, connection: AsyncConnection, relay: str, excluded: Sequence[str]) -> Sequence[int]:
        """See `PlainClaims.free_buckets`."""
        parameters = {"relay": relay, **exclusion_parameters(excluded)}
        return (await connection.scalars(_free_buckets(self._rows, bool(excluded)), parameters)).all()


def _first(rows: Rows, bucket: Any, limit: Any, has_excluded: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's first sendable rows."""
    return rows.first_positions(bucket, *rows.sendable(has_excluded)).limit(limit)


@cache
def _free_buckets(rows: Rows, has_excluded: bool) -> Select[int]:
    return rows.free_buckets(_first(rows, rows.lease_row.bucket, 1, has_excluded).scalar_subquery().is_not(None))
