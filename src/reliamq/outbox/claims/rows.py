"""The SQL conditions for rows that a relay may send, as far as they are the same for all databases.

A topic *rests* while it cannot be published to.  `some_rest` says whether there are such topics.  If so, the query
leaves out their rows, and has a bind parameter `resting` with the names of the topics.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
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
from reliamq.outbox.table import OutboxTables
from reliamq.spi import Message, OutboxRow
from reliamq.spi.messages import NO_HEADERS

__all__ = ["COLUMNS", "LIMIT", "MAX_BYTES", "SHARE", "Rows", "bytes_before", "outbox_row", "resting_parameters"]
__all__ += ["rows_of", "share_of"]

FAIRNESS = 4
"""One bucket may fill up to four times its even part of a claim, so that a full bucket gets on."""

COLUMNS = (
    *("position", "attempts", "topic", "body", "message_id", "type", "source", "time"),
    *("key", "content_type", "only_group", "headers"),
)
SHARE, LIMIT = bindparam("share", type_=Integer), bindparam("limit", type_=Integer)
"""The parameters for the most rows of one bucket, and of a whole claim."""
MAX_BYTES = bindparam("max_bytes", type_=BigInteger)
"""The parameter for the most bytes: a row with so many `bytes_before` does not belong to the claim."""


class Rows:
    """Makes the parts of queries for one outbox.

    row, lease_of: the columns of its messages and of its leases.  columns: those that `outbox_row` reads.
    earlier: the columns of another row, in a subquery.  waiting, due: the conditions that a row is not parked, and
        that it waits for no retry either.
    idle_since: since when a free bucket has had no relay; 0, if the clock was set back since.
    """

    def __init__(self, tables: OutboxTables) -> None:
        self.tables, self.row, self.lease_of = tables, tables.message.c, tables.lease.c
        self.columns: Sequence[ColumnElement[Any]] = [self.row[name] for name in COLUMNS]
        self.earlier = tables.message.alias("earlier").c
        self.waiting = self.row.parked_at.is_(None)
        self.due = (self.waiting, self.row.available_at <= now_seconds())
        self.idle_since = case((self.lease_of.until > now_seconds(), 0.0), else_=self.lease_of.until)

    def waiting_for_retry(self, bucket: Any, not_parked: Any = None) -> Select[Any]:
        """Return a subquery for rows that wait for a retry and have the same key as the row of the outer query.

        While there are any, that row must wait too (O3).  bucket: the number of the key's bucket, in SQL.
        not_parked: the condition that a row of the subquery is not parked, in SQL; None: the plain one.
        """
        earlier = self.earlier
        return select(earlier.position).where(
            # Only if the bucket is a constant does MySQL use the whole index (bucket, available_at)
            earlier.bucket == bucket,
            earlier.parked_at.is_(None) if not_parked is None else not_parked,
            text("earlier.available_at > 0"),  # in the words of the partial index
            earlier.available_at > now_seconds(),
            earlier.key == self.row.key,
            earlier.topic == self.row.topic,
        )

    def awake(self, some_rest: bool) -> tuple[ColumnElement[bool], ...]:
        """Return the condition that leaves out resting topics, if there are any (`some_rest`)."""
        # The condition costs time, because the database reads every row of these topics
        return (self.row.topic.not_in(bindparam("resting", type_=String, expanding=True)),) if some_rest else ()

    def may_go(self, some_rest: bool) -> tuple[ColumnElement[bool], ...]:
        """Return the conditions for rows that may be sent now.  some_rest: True leaves out resting topics."""
        held_back = self.waiting_for_retry(self.row.bucket).exists()
        return (*self.due, *self.awake(some_rest), ~held_back)  # the last condition costs the most

    def first_positions(self, bucket: Any, *conditions: Any) -> Select[Any]:
        """Return a query for the positions of the rows in one bucket that fulfil the conditions, lowest first."""
        # With BETWEEN, not `=`, and sorted as the index is, the database uses the index, and does not read the whole
        # table when it guesses wrong how full a bucket is
        first = select(self.row.position).where(self.row.bucket.between(bucket, bucket), *conditions)
        return first.order_by(self.row.bucket, self.row.position)

    def free_buckets(self, has_rows: ColumnElement[bool]) -> Select[int]:
        """Return a query that locks the buckets that a relay may lease, and returns their numbers, longest free first.

        has_rows: the SQL condition that a bucket has rows to send.  The parameter `relay` is the relay's name.
        """
        lease_of = self.lease_of
        of_this_relay = lease_of.owner == bindparam("relay", type_=String)
        free = or_(lease_of.owner.is_(None), lease_of.until <= now_seconds(), of_this_relay)
        query = select(lease_of.bucket).where(free, has_rows).order_by(self.idle_since)
        return query.with_for_update(skip_locked=True, of=self.tables.lease)

    def lease(self, chosen: ColumnElement[bool]) -> Update:
        """Return an UPDATE that leases buckets to a relay.  chosen: the condition for these buckets, in SQL.

        Its parameters are `relay`, the relay's name, and `seconds`, the length of the lease.
        """
        until = now_seconds() + bindparam("seconds", type_=Double)
        return update(self.tables.lease).where(chosen).values(owner=bindparam("relay"), until=until)


@cache  # queries are cached for each of these objects
def rows_of(tables: OutboxTables) -> Rows:
    """Return the parts of queries for the outbox with these tables."""
    return Rows(tables)


def resting_parameters(resting: Sequence[str]) -> dict[str, Any]:
    """Return the bind parameter that tells a query which topics are resting."""
    return {"resting": list(resting)} if resting else {}


def bytes_before(body: Any, position: Any) -> ColumnElement[int]:
    """Return SQL for a running total: at each row of a query, the bytes of all bodies before it.

    A claim ends where this reaches its limit.  body, position: the columns to use.
    """
    return func.coalesce(func.sum(func.length(body)).over(order_by=position, rows=(None, -1)), 0)


def share_of(buckets: Sequence[int], limit: int) -> int:
    """Return the most rows that a claim takes from one of these buckets.  limit: the most rows of the whole claim."""
    return limit if len(buckets) == 1 else FAIRNESS * limit // len(buckets) + 1


def outbox_row(found: Sequence[Any], replays: int = 0) -> OutboxRow:
    """Make an OutboxRow of the values of `Rows.columns`.  replays: how many replays there were before the claim."""
    position, attempts, topic, body, message_id, kind, source, time, key, content_type, only_group, headers = found
    message = Message(
        topic,
        bytes(body),
        message_id,
        kind,
        source,
        datetime.fromisoformat(time),
        None if key is None else bytes(key),
        content_type,
        position,
        only_group,
        MappingProxyType(json.loads(headers)) if headers else NO_HEADERS,
    )
    return OutboxRow(position, message, attempts, replays)
