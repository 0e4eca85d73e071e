"""Presents dead letters and parked outbox rows through one interface, within the dashboard's limits."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Literal, Protocol

from reliamq.app import Reliamq, databases_of
from reliamq.operations.failures import DeadLetterQueue, ParkedMessages, ProgressCallback
from reliamq.spi import DeadLetterRecord, Message, ParkedRow
from reliamq.ui.background import with_timeout

__all__ = ["FailedMessage", "FailedMessages", "Place", "failed_messages_in", "tenant_names"]

Place = Literal["dead-letters", "parked"]

MAX_PARKED_ROWS = 10_000
"""Only this many of the oldest parked rows are read from each outbox, because a single query returns them all."""


@dataclass(frozen=True, slots=True)
class FailedMessage:
    """A dead letter or a parked row.

    Attributes:
        record: The message and its error. A parked row has an empty group and handler.
        tenant: The tenant whose outbox holds a parked row.
    """

    record: DeadLetterRecord
    tenant: str | None = None


class FailedMessages(Protocol):
    """The failed messages in one place. If a change is cancelled, the unprocessed messages stay there.

    Attributes:
        is_truncated: Whether a scan has stopped at a limit.
    """

    is_truncated: bool

    def scan(self) -> AsyncGenerator[Sequence[FailedMessage]]:
        """Yield all messages in pages, in any order. A message that failed twice may appear twice."""
        ...

    async def resend(self, messages: Sequence[FailedMessage], progress: ProgressCallback) -> None:
        """Replay or requeue messages, in this order."""
        ...

    async def drop(self, messages: Sequence[FailedMessage], progress: ProgressCallback) -> None:
        """Delete messages permanently."""
        ...


def failed_messages_in(
    place: Place, app: Reliamq, to_group: str | None = None, *, allow_repeats: bool = False
) -> FailedMessages:
    return _DeadLetters(app, to_group, allow_repeats) if place == "dead-letters" else _ParkedRows(app)


class _DeadLetters:
    is_truncated = False

    def __init__(self, app: Reliamq, to_group: str | None, allow_repeats: bool) -> None:
        self._queue = DeadLetterQueue(app)
        self._to_group = to_group
        self._allow_repeats = allow_repeats

    async def scan(self) -> AsyncGenerator[Sequence[FailedMessage]]:
        async with aclosing(self._queue.scan()) as pages:
            async for page in pages:
                yield [FailedMessage(record) for record in page]

    async def resend(self, messages: Sequence[FailedMessage], progress: ProgressCallback) -> None:
        records = [failed.record for failed in messages]
        await self._queue.replay(
            records, together=True, progress=progress, to_group=self._to_group, allow_repeats=self._allow_repeats
        )

    async def drop(self, messages: Sequence[FailedMessage], progress: ProgressCallback) -> None:
        await self._queue.drop([failed.record for failed in messages], progress=progress)


class _ParkedRows:
    """The parked rows of the application's outbox, or of the outboxes of all its tenants."""

    def __init__(self, app: Reliamq) -> None:
        self._app = app
        self.is_truncated = False

    async def scan(self) -> AsyncGenerator[Sequence[FailedMessage]]:
        for tenant in await tenant_names(self._app):
            rows = await with_timeout(ParkedMessages(self._app, tenant).oldest(MAX_PARKED_ROWS))
            self.is_truncated |= len(rows) == MAX_PARKED_ROWS
            yield [FailedMessage(_as_record(row), tenant) for row in rows]

    async def resend(self, messages: Sequence[FailedMessage], progress: ProgressCallback) -> None:
        await self._apply_per_tenant(ParkedMessages.requeue, messages, progress)

    async def drop(self, messages: Sequence[FailedMessage], progress: ProgressCallback) -> None:
        await self._apply_per_tenant(ParkedMessages.drop, messages, progress)

    async def _apply_per_tenant(
        self, change: Callable[..., Awaitable[int]], messages: Sequence[FailedMessage], progress: ProgressCallback
    ) -> None:
        by_tenant: dict[str | None, list[Message]] = {}
        for failed in messages:
            by_tenant.setdefault(failed.tenant, []).append(failed.record.message)

        def report(offset: int, count: int) -> None:
            progress(offset + count)

        done = 0
        for tenant, batch in by_tenant.items():
            await change(ParkedMessages(self._app, tenant), batch, progress=partial(report, done), wrap=with_timeout)
            done += len(batch)


async def tenant_names(app: Reliamq) -> Sequence[str | None]:
    """Return the tenant of each outbox of an application. None stands for the outbox of one without tenants."""
    async with databases_of(app) as databases:
        return await databases.tenant_names()


def _as_record(parked: ParkedRow) -> DeadLetterRecord:
    row = parked.row
    return DeadLetterRecord(row.message, "", "", parked.error, "", row.attempts, parked.parked_at, str(row.position))
