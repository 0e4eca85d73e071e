"""Finds the dead letters whose replay could apply a message twice.

A dead letter does not prove that its message had no effect: another copy may have been handled, or a worker may have
crashed after its commit. The inbox makes the replay safe, but only while it would still have the message.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence

from reliamq.history.context import HistoryContext
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import DATABASE_ERRORS, ServiceReader
from reliamq.history.tracking.tracker import PAGE, Kind, Tracker, open_tracker
from reliamq.outbox.due import was_due_at
from reliamq.parts.paging import pages_of
from reliamq.runtime.errors import summarize_error
from reliamq.spi import DeadLetterRecord, Message
from reliamq.topics.delay import delay_left

__all__ = ["find_repeats"]

logger = logging.getLogger("reliamq.history")

TIMEOUT_SECONDS = 4.0
"""With the recording of the replay, it stays within the timeout of the Django admin."""
EXPIRED = "it is older than the inbox window of group '{}', which may have handled a copy and forgotten it"
CHANGED = "group '{}' has changed its handler's effects or inbox window since then, and may have handled a copy before"
HANDLED = "group '{}' has handled a copy of it, which the inbox of another group does not show"
UNREADABLE = "the records of group '{}' cannot be read, so it may have handled a copy"


async def find_repeats(
    context: HistoryContext, records: Sequence[DeadLetterRecord], to_group: str | None
) -> Mapping[int, str]:
    """Return why each dead letter could take effect twice, by index. Those that are safe to replay are left out."""
    databases = context.databases()
    indexes_by_kind = defaultdict[tuple[Kind, str], list[int]](list)
    for index, record in enumerate(records):
        message = record.message
        tenant = next(iter(databases.owners_of(message)), None)
        indexes_by_kind[Kind(message.topic, message.type, tenant, None, None), record.group].append(index)

    reasons: dict[int, str] = {}
    async with open_tracker(context) as tracker:
        check = _RepeatCheck(tracker)
        for (kind, group), indexes in indexes_by_kind.items():
            for page in pages_of(indexes, PAGE):
                found = await check.run(kind, group, to_group or group, [records[index].message for index in page])
                reasons |= {index: reason for index, reason in zip(page, found, strict=True) if reason is not None}
    return reasons


def _due_at(message: Message) -> float:
    """Return the Unix time before which no group can have handled a message."""
    created_at = message.time.timestamp()
    delay = delay_left(message, created_at)
    return max(created_at + (delay.total_seconds() if delay else 0.0), was_due_at(message.headers))


class _RepeatCheck:
    """Without a database, it goes by the application's settings, so that the dead-letter queue does not need one."""

    def __init__(self, tracker: Tracker) -> None:
        self._context = tracker.context
        self._tracker = tracker
        self._unreadable: set[str | None] = set()  # tenants

    async def run(self, kind: Kind, origin: str, recipient: str, messages: Sequence[Message]) -> Sequence[str | None]:
        readers = await self._readers(kind.tenant)
        group = Group(self._context, kind.topic, recipient, readers)
        if self._is_repeatable(group, kind):
            return [None] * len(messages)
        if origin == recipient:
            return [self._doubt(group, message) for message in messages]

        previous = Group(self._context, kind.topic, origin, readers)
        handled = await self._tracker.handled(previous, kind, [message.id for message in messages]) if readers else ()
        if kind.tenant in self._unreadable or any(reader.problem for reader in previous.readers):
            return [UNREADABLE.format(origin)] * len(messages)

        return [
            HANDLED.format(origin)
            if message.id in handled
            else self._doubt(previous, message) or self._doubt(group, message)
            for message in messages
        ]

    async def _readers(self, tenant: str | None) -> Sequence[ServiceReader]:
        if tenant in self._unreadable:
            return ()

        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                return await self._tracker.readers(tenant)
        except DATABASE_ERRORS as error:
            self._unreadable.add(tenant)
            text = "cannot read the inbox windows of the groups, so dead letters are checked against the settings: %s"
            logger.warning(text, summarize_error(error))
            return ()

    def _is_repeatable(self, group: Group, kind: Kind) -> bool:
        own = [
            handler
            for handler in self._context.handlers
            if (handler.topic.name, handler.group) == (group.topic, group.name)
        ]
        if candidates := [handler for handler in own if handler.message_type == kind.type] or own:
            return all(handler.effects == "repeatable" for handler in candidates)

        rows = group.handler_rows(kind.type)
        return bool(rows) and not any(row.evidence_seconds for row in rows)

    def _doubt(self, group: Group, message: Message) -> str | None:
        age = time.time() - _due_at(message)
        due_at = time.monotonic() - age
        rows = group.handler_rows(message.type)

        windows = [row.evidence_seconds for row in rows if row.evidence_seconds]
        windows = windows or [self._context.settings.worker.processed_window.total_seconds()]
        windows += [window.seconds for window in group.windows if due_at < window.until]
        if age > min(windows):
            return EXPIRED.format(group.name)
        if any(due_at < row.changed_at for row in rows):
            return CHANGED.format(group.name)
        return None
