"""Searches the tables of an outbox: delayed, unsent, parked and sent rows. No body is read."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import ColumnElement, RowMapping, Select, Table, and_, literal_column, or_, select, text

from reliamq.database import MYSQL
from reliamq.history.lookup.records import Criteria, Record, time_of
from reliamq.history.results import MessageHistory, MessageState
from reliamq.history.storage.sources import Source
from reliamq.outbox.due import WAS_DUE_HEADER
from reliamq.outbox.table import CORRELATED, INDEXED_KEY, MAX_INDEXED_KEY_BYTES
from reliamq.parts.paging import pages_of
from reliamq.spi.messages import CAUSATION_HEADER, CORRELATION_HEADER, extension_of
from reliamq.topics.tenant import TENANT_HEADER, id_of_tenant

__all__ = ["combine", "outbox_queries", "outbox_record"]

CONDITIONS_PER_QUERY = 5
IDS_PER_QUERY = 500
PREFIXES_PER_QUERY = 100
"""SQLite limits the depth of an expression, and every alternative adds a level."""


def outbox_queries(table: Table, criteria: Criteria, tenant: str | None, dialect: str) -> Iterator[Select[Any]]:
    """Yield the queries for the matching rows of a table, newest first."""
    row = table.c
    rows = select(*[column for column in table.columns if column.name != "body"])

    by_id = [row.message_id.in_(ids) for ids in pages_of(sorted(criteria.ids_for(tenant)), IDS_PER_QUERY)]
    by_key = [_has_key(row.key, key, dialect) for key in criteria.keys_for(tenant)]
    by_correlation_id = [
        _has_correlation_id(row.headers, ids, dialect)
        for ids in pages_of(sorted(criteria.correlation_ids), PREFIXES_PER_QUERY)
    ]

    # A key can have very many sent rows, and its index has them in order. MySQL's has only a prefix, so it must sort
    if "sent_at" in row and dialect not in MYSQL:
        yield from (rows.where(condition).order_by(row.position.desc()) for condition in by_key)
        by_key = []

    # With the plain column, a planner may read the whole table by its primary key to avoid sorting a few rows
    sorted_rows = rows.order_by((row.position + literal_column("0")).desc())
    for condition in combine([*by_id, *by_key, *by_correlation_id], dialect):
        yield sorted_rows.where(condition)


def combine(alternatives: Sequence[ColumnElement[bool]], dialect: str) -> Sequence[ColumnElement[bool]]:
    """Join conditions into fewer queries, which cost more than their rows. MySQL may not use an index for each."""
    if dialect in MYSQL:
        return alternatives
    return [or_(*some) for some in pages_of(alternatives, CONDITIONS_PER_QUERY)]


def _has_key(column: ColumnElement[bytes], key: bytes, dialect: str) -> ColumnElement[bool]:
    is_in_partial_index = dialect == "postgresql" and len(key) <= MAX_INDEXED_KEY_BYTES
    return and_(column == key, text(INDEXED_KEY)) if is_in_partial_index else column == key


def _has_correlation_id(headers: ColumnElement[str], ids: Collection[str], dialect: str) -> ColumnElement[bool]:
    prefixes = [json.dumps({CORRELATION_HEADER: correlation_id}).removesuffix("}") for correlation_id in ids]
    if dialect == "postgresql":
        return and_(text(CORRELATED), or_(*[headers.bool_op("^@")(prefix) for prefix in prefixes]))

    # The text compares by bytes, and continues with a comma or a closing brace
    return or_(*[headers.between(f"{prefix},", f"{prefix}~") for prefix in prefixes])


def outbox_record(row: RowMapping, source: Source, tenants: Collection[str]) -> Record:
    """Return the record of a row from `outbox_queries`. `tenants` are those of the application."""
    headers = json.loads(row["headers"] or "{}")
    created_at = datetime.fromisoformat(row["time"]).astimezone(UTC)
    named_tenant = headers.get(TENANT_HEADER)  # a service without tenants may forward it

    message = MessageHistory(
        id=row["message_id"],
        topic=row["topic"],
        type=row["type"],
        state=_state_of(row),
        key=None if row["key"] is None else bytes(row["key"]),
        tenant=source.tenant or (named_tenant if named_tenant in tenants else None),
        service=source.service,
        correlation_id=extension_of(headers, CORRELATION_HEADER),
        causation_id=extension_of(headers, CAUSATION_HEADER),
        created_at=created_at,
        due_at=_time_in(row, "due_at") or _past_due_time(headers),
        sent_at=_time_in(row, "sent_at"),
        parked_at=_time_in(row, "parked_at"),
        error=row.get("error"),
    )
    broker_id = message.id if source.tenant is None else id_of_tenant(source.tenant, message.id)
    return Record(message, broker_id, created_at, row["only_group"])


def _state_of(row: RowMapping) -> MessageState:
    if "due_at" in row:
        return MessageState.DELAYED
    if "sent_at" in row:
        return MessageState.SENT
    return MessageState.UNSENT if row["parked_at"] is None else MessageState.PARKED


def _time_in(row: RowMapping, column: str) -> datetime | None:
    seconds = row.get(column)
    return None if seconds is None else time_of(seconds)


def _past_due_time(headers: Mapping[str, str]) -> datetime | None:
    with suppress(KeyError, ValueError):  # the message was not delayed, or reliamq did not write the header
        return time_of(float(headers[WAS_DUE_HEADER]))
    return None
