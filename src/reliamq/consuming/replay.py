"""Publishes the messages of dead letters, and removes the dead letters of those that the broker confirms (C5)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import replace
from typing import Protocol

from reliamq.parts.paging import remove_from
from reliamq.parts.pause import LimitedRetries
from reliamq.parts.replays import with_replay_header, without_replay_header
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.ordered_sender import ordering_key, send_in_order
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.spi import Confirmation, DeadLetterRecord, DeadLetters, InvalidMessage, Message, TooLarge, return_topic

__all__ = ["EXTERNAL_HEADER", "BeforeRemoval", "Publish", "RecipientCheck", "Replay", "describe_missing_handler"]

logger = logging.getLogger("reliamq.consuming")
MIN_REMOVAL_INTERVAL_SECONDS = 1.0
"""A replay collects confirmations for at least this long before it removes their dead letters."""
REMOVAL_ATTEMPTS = 8
"""Their delays add up to between 8 and 16 seconds, which outlasts a leader election."""
FINAL_REMOVAL_TIMEOUT_SECONDS = 60.0
"""For the last removal of an interrupted replay. A broker may have to read all its dead letters to remove one."""
EXTERNAL_HEADER = "reliamq-foreign"
"""The header of a dead letter from an external topic, to which a replay must not publish (C13)."""
NO_ROOM = "message %s has no room for the header of a replay, so group '%s' skips it if it has no handler for it"
Publish = Callable[[Message], Awaitable[Confirmation]]


class BeforeRemoval(Protocol):
    """Is awaited before dead letters are removed. If it raises, they stay."""

    async def __call__(self, records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
        """Take note of dead letters that are being dropped, or whose replay the broker has confirmed."""


class RecipientCheck(Protocol):
    """Decides whether a handler would receive a replayed dead letter."""

    async def find_problem(self, record: DeadLetterRecord, to_group: str | None) -> str | None:
        """Return why a dead letter must not be replayed, and what to do, or None if it may be replayed."""


class Replay:
    """Publishes messages, and meanwhile removes the dead letters of the confirmed ones."""

    def __init__(
        self,
        store: DeadLetters,
        publish: Publish,
        before_removal: BeforeRemoval,
        progress: Callable[[int], None],
        to_group: str | None,
    ) -> None:
        self._to_group = to_group
        self._before_removal = before_removal
        self._store = store
        self._publish = publish
        self._progress = progress

        self._confirmed: list[DeadLetterRecord] = []  # and not yet removed
        self._recorded = 0  # how many of those were passed to `before_removal`
        self._removal_interval = MIN_REMOVAL_INTERVAL_SECONDS
        self._may_send = asyncio.Event()
        self._may_send.set()

    async def run(self, records: Sequence[DeadLetterRecord], *, together: bool) -> None:
        """Send the messages in order. With `together`, different keys are sent concurrently."""

        def key(record: DeadLetterRecord) -> Hashable | None:
            return ordering_key(record.message) if together else "all"

        sending = asyncio.create_task(send_in_order(self._send, records, key=key, may_send=self._may_send))
        try:
            while not sending.done() or self._confirmed:
                await asyncio.wait([sending], timeout=self._removal_interval)
                retries = LimitedRetries(REMOVAL_ATTEMPTS, "cannot remove replayed dead letters", logger)
                await retries.run(self._remove_confirmed)
        except BaseException:
            await run_shielded(self._abort(sending))
            raise

        await sending

    async def _send(self, record: DeadLetterRecord) -> None:
        group = self._to_group or record.group
        message = _message_to_replay(record, group)
        try:
            await self._publish(with_replay_header(message, group))
        except TooLarge, InvalidMessage:  # a message at the size limit must still be replayable
            await self._publish(message)
            logger.warning(NO_ROOM, message.id, group)

        self._confirmed.append(record)
        self._progress(1)

    async def _record_removals(self, records: Sequence[DeadLetterRecord]) -> None:
        """Record a replay to another group as a drop too, or reconciliation would miss it in the original group."""
        if self._to_group is not None:
            if moved := [record for record in records if record.group != self._to_group]:
                await self._before_removal(moved, is_replayed=False)
            records = [replace(record, group=self._to_group) for record in records]

        await self._before_removal(records, is_replayed=True)

    async def _remove_confirmed(self) -> None:
        records = self._confirmed.copy()
        if unrecorded := records[self._recorded :]:
            await self._record_removals(unrecorded)
            self._recorded = len(records)

        began = time.monotonic()

        def on_progress(count: int) -> None:
            if self._may_send.is_set():
                # Remove less often on a broker that reads all dead letters before it removes the first
                self._removal_interval = max(MIN_REMOVAL_INTERVAL_SECONDS, time.monotonic() - began)
                self._may_send.clear()  # otherwise a slow removal would fall further and further behind

        if records:
            await remove_from(self._store, records, on_progress)
            del self._confirmed[: len(records)]
            self._recorded = 0
            self._may_send.set()

    async def _abort(self, sending: asyncio.Task[None]) -> None:
        await end_tasks([sending])
        if not sending.cancelled() and (failure := sending.exception()) is not None:
            logger.warning("the interrupted replay has also failed to send a message: %s", summarize_error(failure))

        try:
            async with asyncio.timeout(FINAL_REMOVAL_TIMEOUT_SECONDS):
                await self._remove_confirmed()
        except Exception as error:  # the caller gets the error or cancellation that interrupted the replay
            logger.warning("up to %d replayed messages are still dead letters: %r", len(self._confirmed), error)


def describe_missing_handler(group: str, message_type: str) -> str:
    return (
        f"group '{group}' has no handler for type '{message_type}'; "
        "add one, replay to another group with --to-group, or drop the dead letter"
    )


def _message_to_replay(record: DeadLetterRecord, group: str) -> Message:
    message = replace(without_replay_header(record.message), only_group=group)
    if EXTERNAL_HEADER not in message.headers:
        return message

    headers = {name: value for name, value in message.headers.items() if name != EXTERNAL_HEADER}
    return replace(message, topic=return_topic(message.topic), headers=headers)
