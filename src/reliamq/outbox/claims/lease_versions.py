"""Finds the current version of a lease's row on PostgreSQL, without reading its earlier versions.

Each batch updates the rows of its buckets twice. While an old snapshot, such as that of `pg_dump`, might see the
earlier versions, PostgreSQL keeps them, and a statement that selects by bucket or by owner reads them all.

The index orders the versions of a bucket by their address (`ctid`), and a table that cannot be vacuumed grows at its
end. So a backward scan finds the current version almost at once, and the statement then selects it by its address. In
any other order, the scan finds the same version later.

If another transaction updates the row during the statement, the statement may skip it. A claim then leaves the bucket
to the next claim, and a lease that is not released expires.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import ColumnElement, ScalarSelect, Select, any_, func, literal_column, select

from reliamq.outbox.table import OutboxTables

__all__ = ["ADDRESS", "current_address", "is_at"]

ADDRESS: ColumnElement[Any] = literal_column("ctid")


def current_address(tables: OutboxTables, bucket: Any) -> ScalarSelect[Any]:
    """Return a SQL expression for the address of a bucket's lease. It is NULL if the row is missing."""
    version = tables.lease.alias("version")
    # With `=` instead of BETWEEN, the planner would drop the sort order and scan forward
    query = select(ADDRESS).select_from(version).where(version.c.bucket.between(bucket, bucket))
    return query.order_by(version.c.bucket.desc()).limit(1).scalar_subquery()


def is_at(addresses: Select[Any]) -> ColumnElement[bool]:
    """Return the condition that a row has one of the addresses that a query returns."""
    return ADDRESS.op("=", is_comparison=True)(any_(func.array(addresses.scalar_subquery())))
