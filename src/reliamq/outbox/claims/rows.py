"""Query fragments for sendable rows that are common to all databases.

Claims exclude a topic while the relay is backing off from it. `has_excluded` says whether there are such topics. If so,
the query has a bind parameter `excluded_topics` with their names.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cache
from types import MappingProxyType
from typing import Any

from sqlalchemy import (
    BigInteger,
    ColumnElement,
    Double,
    Integer,
    Select,
    String,
    Update,
    bindparam,
    case,
    func,
    or_,
    select,
    text,
    update,
)

from reliamq.database import now_seconds
from reliamq.outbox.due import LONG_DELAY_SECONDS, WAS_DUE_HEADER, was_due_at
from reliamq.outbox.table import OutboxTables
from reliamq.spi import Message, OutboxRow
from reliamq.spi.messages import NO_HEADERS

__all__ = [
    "BUCKET_LIMIT",
    "COLUMNS",
    "LIMIT",
    "MAX_BYTES",
    "Rows",
    "bucket_limit",
    "bytes_before",
    "exclusion_parameters",
    "outbox_row",
    "rows_of",
]

FAIRNESS = 4
"""A bucket may fill up to four times its even portion of a claim, so that a hot bucket makes progress."""

COLUMNS = (
    "position",
    "attempts",
    "topic",
    "body",
    "message_id",
    "type",
    "source",
    "time",
    "key",
    "content_type",
    "only_group",
    "headers",
)
BUCKET_LIMIT = bindparam("bucket_limit", type_=Integer)
"""The maximum number of rows from one bucket."""
LIMIT = bindparam("limit", type_=Integer)
"""The maximum number of rows in a claim."""
MAX_BYTES = bindparam("max_bytes", type_=BigInteger)
"""The size limit of a claim. A row is left out if its `bytes_before` reaches this value."""


class Rows:
    """Builds query fragments for one outbox.

    Attributes:
        tables: The tables of the outbox.
        row: The columns of the message table.
        lease_row: The columns of the lease table.
        columns: The columns that `outbox_row` reads.
        earlier: The columns of the message table under an alias, for subqueries.
        not_parked: The condition that a row is not parked.
        due: The conditions that a row is neither parked nor waiting for a retry.
        idle_since: The time since which a free bucket has had no owner, or 0 if the clock has stepped back since.
    """

    def __init__(self, tables: OutboxTables) -> None:
        self.tables = tables
        self.row = tables.message.c
        self.lease_row = tables.lease.c
        self.columns: Sequence[ColumnElement[Any]] = [self.row[name] for name in COLUMNS]
        self.earlier = tables.message.alias("earlier").c
        self.not_parked = self.row.parked_at.is_(None)
        self.due = (self.not_parked, self.row.available_at <= now_seconds())
        self.idle_since = case((self.lease_row.until > now_seconds(), 0.0), else_=self.lease_row.until)

    def waiting_for_retry(self, bucket: Any, not_parked: Any = None, same_topic: Any = None) -> Select[Any]:
        """Return a subquery for rows that are waiting for a retry and have the same key as the outer query's row.

        While such a row exists, the outer row is blocked too (O3).

        Args:
            bucket: A SQL expression for the key's bucket number.
            not_parked: An alternative form of the condition that a row of the subquery is not parked.
            same_topic: An alternative form of the condition that both rows have the same topic.
        """
        earlier = self.earlier
        return select(earlier.position).where(
            # MySQL uses the full index (bucket, available_at) only if the bucket is a constant
            earlier.bucket == bucket,
            earlier.parked_at.is_(None) if not_parked is None else not_parked,
            text("earlier.available_at > 0"),  # must match the predicate of the partial index
            earlier.available_at > now_seconds(),
            earlier.key == self.row.key,
            earlier.topic == self.row.topic if same_topic is None else same_topic,
        )

    def not_excluded(self, has_excluded: bool) -> tuple[ColumnElement[bool], ...]:
        """Return the condition that filters out the excluded topics, or no condition if there are none."""
        if not has_excluded:  # the condition is expensive, because the database reads every row of these topics
            return ()
        return (self.row.topic.not_in(bindparam("excluded_topics", type_=String, expanding=True)),)

    def sendable(self, has_excluded: bool) -> tuple[ColumnElement[bool], ...]:
        """Return the conditions for rows that may be sent now."""
        blocked = self.waiting_for_retry(self.row.bucket).exists()
        return (*self.due, *self.not_excluded(has_excluded), ~blocked)  # the most expensive condition comes last

    def first_positions(self, bucket: Any, *conditions: Any) -> Select[Any]:
        """Return a query for the positions of a bucket's rows that meet the conditions, in ascending order."""
        # BETWEEN instead of `=`, with the index's sort order, makes the planner use the index even if it misjudges how
        # full the bucket is
        first = select(self.row.position).where(self.row.bucket.between(bucket, bucket), *conditions)
        return first.order_by(self.row.bucket, self.row.position)

    def free_buckets(self, has_rows: ColumnElement[bool]) -> Select[int]:
        """Return a query that locks the buckets that a relay may lease, and returns their numbers, longest free first.

        `has_rows` is the condition that a bucket has sendable rows. The bind parameter `relay` is the relay's name.
        """
        lease_row = self.lease_row
        of_this_relay = lease_row.owner == bindparam("relay", type_=String)
        free = or_(lease_row.owner.is_(None), lease_row.until <= now_seconds(), of_this_relay)
        query = select(lease_row.bucket).where(free, has_rows).order_by(self.idle_since)
        return query.with_for_update(skip_locked=True, of=self.tables.lease)

    def lease(self, chosen: ColumnElement[bool]) -> Update:
        """Return an UPDATE that leases the buckets that match `chosen`.

        Its bind parameters are `relay`, the relay's name, and `seconds`, the lease duration.
        """
        until = now_seconds() + bindparam("seconds", type_=Double)
        return update(self.tables.lease).where(chosen).values(owner=bindparam("relay"), until=until)


@cache  # queries are cached per `Rows` instance
def rows_of(tables: OutboxTables) -> Rows:
    """Return the query fragments for the outbox with these tables."""
    return Rows(tables)


def exclusion_parameters(excluded: Sequence[str]) -> dict[str, Any]:
    """Return the bind parameter that names the excluded topics, if there are any."""
    return {"excluded_topics": list(excluded)} if excluded else {}


def bytes_before(body: Any, position: Any) -> ColumnElement[int]:
    """Return a SQL expression for the total size of the bodies of all preceding rows, ordered by `position`."""
    return func.coalesce(func.sum(func.length(body)).over(order_by=position, rows=(None, -1)), 0)


def bucket_limit(buckets: Sequence[int], limit: int) -> int:
    """Return the maximum number of rows per bucket, for a claim of at most `limit` rows from these buckets."""
    return limit if len(buckets) == 1 else FAIRNESS * limit // len(buckets) + 1


def outbox_row(found: Sequence[Any], replays: int = 0) -> OutboxRow:
    """Build an `OutboxRow` from the values of `Rows.columns`. `replays` identifies the last replay before the claim."""
    position, attempts, topic, body, message_id, kind, source, time, key, content_type, only_group, headers = found
    created_at = datetime.fromisoformat(time)
    message = Message(
        topic,
        bytes(body),
        message_id,
        kind,
        source,
        created_at,
        None if key is None else bytes(key),
        content_type,
        position,
        only_group,
        _parse_headers(headers, created_at) if headers else NO_HEADERS,
    )
    return OutboxRow(position, message, attempts, replays)


def _parse_headers(text: str, created_at: datetime) -> Mapping[str, str]:
    headers = json.loads(text)
    if WAS_DUE_HEADER in headers and round(was_due_at(headers) - created_at.timestamp()) <= LONG_DELAY_SECONDS:
        del headers[WAS_DUE_HEADER]
    return MappingProxyType(headers)
