"""Gives the two kinds of failed messages one form: dead letters on the broker, and parked rows in the outbox."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import dataclass
from typing import Literal, Protocol

from reliamq.app import Reliamq
from reliamq.parts.paging import pages_of
from reliamq.spi import DeadLetterRecord, ParkedRow
from reliamq.tenancy.listing import list_tenants
from reliamq.ui.background import in_time

__all__ = ["DeadLetterShelf", "Failed", "FailedMessages", "ParkedShelf", "Place", "shelf_at", "tenant_names"]

Place = Literal["dead-letters", "parked"]
Progress = Callable[[int], None]
MOST_PARKED = 10_000
"""Of each outbox only so many parked rows are read, the oldest first, because they come in one query."""


@dataclass(frozen=True, slots=True)
class Failed:
    """A message that failed.  record: for a parked row it has no group and no handler.  tenant: whose outbox has it."""

    record: DeadLetterRecord
    tenant: str | None = None


class FailedMessages(Protocol):
    """Holds failed messages.  is_cut: whether a scan has stopped at a limit."""

    is_cut: bool

    def scan(self) -> AsyncGenerator[Sequence[Failed], None]:
        """Yield all messages in pages, in any order.  A message that failed twice may come twice."""
        ...

    async def send_again(self, failed: Sequence[Failed], progress: Progress) -> None:
        """Send messages again, in this order.  progress: gets the number done.  Cancelled: the others stay."""
        ...

    async def drop(self, failed: Sequence[Failed], progress: Progress) -> None:
        """Remove messages for good.  progress: gets the number done.  Cancelled: the others stay."""
        ...


def shelf_at(place: Place, app: Reliamq) -> FailedMessages:
    return DeadLetterShelf(app) if place == "dead-letters" else ParkedShelf(app)


class DeadLetterShelf:
    """The dead letters of an application's topics and groups.  Other applications may use the same broker."""

    is_cut = False

    def __init__(self, app: Reliamq) -> None:
        self._app = app
        self._own = {(spec.name, group.name) for spec in app.specs() for group in spec.groups}

    def is_own(self, record: DeadLetterRecord) -> bool:
        return (record.message.topic, record.group) in self._own

    async def scan(self) -> AsyncGenerator[Sequence[Failed], None]:
        async with self._app.dead_letters() as desk, aclosing(desk.scan()) as pages:
            async for page in pages:
                yield [Failed(record) for record in page if self.is_own(record)]

    async def send_again(self, failed: Sequence[Failed], progress: Progress) -> None:
        app = self._app
        # It is opened only for this, so that the page can be read while the broker is away or fails its audit
        async with nullcontext() if app.is_open else app, app.dead_letters() as desk:
            await desk.replay([one.record for one in failed], together=True, progress=progress)

    async def drop(self, failed: Sequence[Failed], progress: Progress) -> None:
        async with self._app.dead_letters() as desk:
            await desk.drop([one.record for one in failed], progress=progress)


class ParkedShelf:
    """The parked rows of an application's outbox, or of those of all its tenants."""

    def __init__(self, app: Reliamq) -> None:
        self._app, self.is_cut = app, False

    async def scan(self) -> AsyncGenerator[Sequence[Failed], None]:
        for tenant in await tenant_names(self._app):
            rows = await in_time(self._rows_of(tenant))
            self.is_cut |= len(rows) == MOST_PARKED
            yield [Failed(_as_record(row), tenant) for row in rows]

    async def _rows_of(self, tenant: str | None) -> Sequence[ParkedRow]:
        async with self._app.outbox_store(tenant=tenant) as store:
            return await store.parked(limit=MOST_PARKED)

    async def send_again(self, failed: Sequence[Failed], progress: Progress) -> None:
        await self._change(failed, progress, drops=False)

    async def drop(self, failed: Sequence[Failed], progress: Progress) -> None:
        await self._change(failed, progress, drops=True)

    async def _change(self, failed: Sequence[Failed], progress: Progress, *, drops: bool) -> None:
        ids, done = defaultdict[tuple[str | None, str], list[str]](list), 0
        for one in failed:
            ids[one.tenant, one.record.message.topic].append(one.record.message.id)
        for (tenant, topic), own in ids.items():
            async with self._app.outbox_store(tenant=tenant) as store:
                for part in pages_of(own):
                    await in_time((store.purge if drops else store.requeue)(part, topics=[topic]))
                    progress(done := done + len(part))


async def tenant_names(app: Reliamq) -> Sequence[str | None]:
    """Return a name for each outbox of an application: those of its tenants, or None for its only one."""
    if app.tenants is not None:
        return list(await list_tenants(app.tenants, app.settings))
    return [] if app.settings.database is None else [None]


def _as_record(parked: ParkedRow) -> DeadLetterRecord:
    row = parked.row
    return DeadLetterRecord(row.message, "", "", parked.error, "", row.attempts, parked.parked_at, str(row.position))
