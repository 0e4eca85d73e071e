"""Lists delayed messages, the next one first. A page costs the same however many there are."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from pydantic import Field
from sqlalchemy import Row, Table, or_, select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.app import Reliamq
from reliamq.database import has_table
from reliamq.history.lookup.records import time_of
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.text import key_text
from reliamq.ui.params import Params
from reliamq.ui.tenants import read_outboxes, select_tenants

__all__ = ["DelayedList", "DelayedParams", "list_delayed"]

PAGE_SIZE = 50


class DelayedParams(Params):
    tenant: str = Field(default="", max_length=100)
    start: str = Field(
        default="",
        max_length=200,
        pattern=r"^(-?[0-9]{1,16}(\.[0-9]+)?:[0-9]{1,18}:.*)?$",
        description="The `next` of the previous page.",
    )


@dataclass(frozen=True, slots=True)
class DelayedRow:
    """A delayed message, without its body."""

    id: str
    topic: str
    type: str
    key: str | None
    tenant: str | None
    created_at: datetime
    due_at: datetime


@dataclass(frozen=True, slots=True)
class DelayedList:
    """A page of up to 50 delayed messages, by due time.

    Attributes:
        next: The `start` of the next page, or null if this is the last one.
    """

    messages: list[DelayedRow]
    next: str | None
    troubles: list[str]


class _Cursor(NamedTuple):
    """The place of a row in the list. Tenants can have rows with the same due time and position."""

    due_at: float
    position: int
    tenant: str

    @classmethod
    def parse(cls, text: str) -> _Cursor:
        due_at, position, tenant = text.split(":", 2)
        return cls(float(due_at), int(position), tenant)

    def __str__(self) -> str:
        return f"{self.due_at!r}:{self.position}:{self.tenant}"


async def list_delayed(app: Reliamq, params: DelayedParams) -> DelayedList:
    """Return one page. Raise HTTPException for an unknown tenant."""
    start = _Cursor.parse(params.start) if params.start else None
    read = partial(_read_rows, outbox_tables(app.settings.tables).later, start)
    by_tenant, troubles = await read_outboxes(app, await select_tenants(app, params.tenant), read)

    rows = {_Cursor(row.due_at, row.position, tenant or ""): row for tenant in by_tenant for row in by_tenant[tenant]}
    cursors = sorted(cursor for cursor in rows if start is None or cursor >= start)
    messages = [_to_delayed_row(rows[cursor], cursor.tenant or None) for cursor in cursors[:PAGE_SIZE]]
    return DelayedList(messages, str(cursors[PAGE_SIZE]) if len(cursors) > PAGE_SIZE else None, troubles)


async def _read_rows(table: Table, start: _Cursor | None, connection: AsyncConnection) -> Sequence[Any]:
    if not await connection.run_sync(has_table, table):
        return []

    row = table.c
    query = select(row.position, row.message_id, row.topic, row.type, row.key, row.created_at, row.due_at)
    if start is not None:
        query = query.where(row.due_at >= start.due_at, or_(row.due_at > start.due_at, row.position >= start.position))

    # One more row starts the next page, and the first one may have been on the previous page
    return (await connection.execute(query.order_by(row.due_at, row.position).limit(PAGE_SIZE + 2))).all()


def _to_delayed_row(row: Row[Any], tenant: str | None) -> DelayedRow:
    created_at = time_of(row.created_at)
    due_at = time_of(row.due_at)
    return DelayedRow(row.message_id, row.topic, row.type, key_text(row.key), tenant, created_at, due_at)
