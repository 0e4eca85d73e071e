"""The dead-letter queue of an application: lists, replays and drops dead letters."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator, Sequence
from dataclasses import replace
from typing import Protocol

from reliamq.parts.paging import remove_from, scan_of, unheard
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.spi import Confirmation, DeadLetterRecord, DeadLetters, Message, return_topic

__all__ = ["EXTERNAL_HEADER", "BeforeRemoval", "DeadLetterDesk"]

logger = logging.getLogger("reliamq.consuming")
MAX_CONCURRENT_REPLAYS = 500
MIN_REMOVAL_INTERVAL_SECONDS = 1.0
"""A replay collects confirmations for at least this long before it removes their dead letters."""
FINAL_REMOVAL_TIMEOUT_SECONDS = 60.0
"""For the last removal of an interrupted replay. A broker may have to read all its dead letters to remove one."""
EXTERNAL_HEADER = "reliamq-foreign"
"""The header of a dead letter from an external topic, to which a replay must not publish (C13)."""
Publish = Callable[[Message], Awaitable[Confirmation]]


class BeforeRemoval(Protocol):
    """Is awaited before dead letters are removed. If it raises, they stay."""

    async def __call__(self, records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
        """Take note of dead letters that are being dropped, or whose replay the broker has confirmed."""


async def _do_nothing(records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
    return


class DeadLetterDesk:
    """Lists, replays and drops dead letters.

    Args:
        dead_letters: The broker's store of dead letters.
        publish: Publishes a message, and raises an error unless the broker confirms it.
        before_removal: Records drops and replays.
    """

    def __init__(
        self, dead_letters: DeadLetters, publish: Publish, before_removal: BeforeRemoval = _do_nothing
    ) -> None:
        self._before_removal = before_removal
        self._dead_letters = dead_letters
        self._publish = publish

    async def list(
        self, *, topic: str | None = None, group: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return up to `limit` dead letters, oldest first, optionally only those of one topic or group."""
        return await self._dead_letters.find(topic=topic, group=group, limit=limit)

    def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield all dead letters in pages, in any order, optionally only those of one topic or group.

        A dead letter that exists throughout the scan is yielded, and one that was removed before the scan is not. An
        older dead letter of the same message and group may appear too: keep the one with the latest `died_at`.

        Exhaust or close the scan (`contextlib.aclosing`) before calling any other method, because RabbitMQ allows only
        one reader at a time.

        Raises:
            BrokerUnavailable: The dead letters cannot be read.
        """
        return scan_of(self._dead_letters, topic, group)

    async def show(self, message_id: str) -> Sequence[DeadLetterRecord]:
        """Return the dead letters of one message: one for each group that dead-lettered it."""
        return await self._dead_letters.find(message_id=message_id)

    async def replay(
        self,
        records: Sequence[DeadLetterRecord],
        *,
        together: bool = False,
        progress: Callable[[int], None] | None = None,
    ) -> int:
        """Redeliver messages, with their original ids, to the groups that dead-lettered them.

        A dead letter is removed after its replay is confirmed (C5). If a message is not confirmed, no more are sent.
        Its dead letter stays, and so do all later ones, or with `together` the later ones of its key.

        After an error or a cancellation, removing the confirmed dead letters takes up to a minute, and some of them
        may stay. Replaying those again is safe (I1).

        Args:
            records: The dead letters. Messages with the same key are sent in this order.
            together: Whether different keys are sent concurrently, which is much faster.
            progress: Called with the number of messages confirmed so far.

        Returns:
            The number of replayed messages.

        Raises:
            Rejected: The broker rejected a message.
            Unconfirmed: The broker did not confirm a message.
            StoreUnavailable: See `drop`.
        """
        replay = _Replay(self._dead_letters, self._publish, self._before_removal, _running_total(progress))
        await replay.run(_group_by_key(records) if together else [records])
        return len(records)

    async def drop(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] | None = None) -> int:
        """Delete dead letters permanently, without a replay. After an error or a cancellation, some may stay.

        Args:
            records: The dead letters.
            progress: Called with the number of records processed so far.

        Returns:
            How many of them still existed.

        Raises:
            StoreUnavailable: `history.keep` or `reconcile.every` is set, and the database cannot record the removal.
        """
        await self._before_removal(records, is_replayed=False)
        return await remove_from(self._dead_letters, records, _running_total(progress))


class _Replay:
    """Publishes messages from many tasks, and meanwhile removes the dead letters of the confirmed ones."""

    def __init__(
        self, store: DeadLetters, publish: Publish, before_removal: BeforeRemoval, progress: Callable[[int], None]
    ) -> None:
        self._before_removal = before_removal
        self._store = store
        self._publish = publish
        self._progress = progress

        self._confirmed: list[DeadLetterRecord] = []  # and not yet removed
        self._failure: Exception | None = None
        self._removal_interval = MIN_REMOVAL_INTERVAL_SECONDS
        self._may_send = asyncio.Event()
        self._may_send.set()

    async def run(self, chains: Sequence[Sequence[DeadLetterRecord]]) -> None:
        """Send the messages of each chain sequentially, and different chains concurrently."""
        remaining = iter(chains)
        senders = {asyncio.create_task(self._send(remaining)) for _ in chains[:MAX_CONCURRENT_REPLAYS]}

        try:
            while senders:
                _, senders = await asyncio.wait(senders, timeout=self._removal_interval)
                await self._remove_confirmed()
        except BaseException:
            await run_shielded(self._abort(senders))
            raise

        if self._failure is not None:
            raise self._failure

    async def _send(self, chains: Iterator[Sequence[DeadLetterRecord]]) -> None:
        """Send one chain after another, until none is left or any sender has failed."""
        try:
            for record in itertools.chain.from_iterable(chains):
                await self._may_send.wait()
                if self._failure is not None:
                    return

                await self._publish(_message_to_replay(record))
                self._confirmed.append(record)
                self._progress(1)
        except Exception as error:  # `run` raises it once the other senders have their outcomes
            self._failure = self._failure or error

    async def _remove_confirmed(self) -> None:
        records = self._confirmed.copy()
        if records:
            await self._before_removal(records, is_replayed=True)

        began = time.monotonic()

        def on_progress(count: int) -> None:
            if self._may_send.is_set():
                # Remove less often on a broker that reads all dead letters before it removes the first
                self._removal_interval = max(MIN_REMOVAL_INTERVAL_SECONDS, time.monotonic() - began)
                self._may_send.clear()  # otherwise a slow removal would fall further and further behind

        if records:
            await remove_from(self._store, records, on_progress)
            del self._confirmed[: len(records)]
            self._may_send.set()

    async def _abort(self, senders: set[asyncio.Task[None]]) -> None:
        await end_tasks(senders)
        try:
            async with asyncio.timeout(FINAL_REMOVAL_TIMEOUT_SECONDS):
                await self._remove_confirmed()
        except Exception as error:  # the caller gets the error or cancellation that interrupted the replay
            logger.warning("up to %d replayed messages are still dead letters: %r", len(self._confirmed), error)


def _group_by_key(records: Sequence[DeadLetterRecord]) -> Sequence[Sequence[DeadLetterRecord]]:
    """Return one ordered chain of dead letters for each key, and one for each message without a key."""
    chains: dict[Hashable, list[DeadLetterRecord]] = {}
    for index, record in enumerate(records):
        message = record.message
        chains.setdefault(index if message.key is None else (message.topic, message.key), []).append(record)
    return list(chains.values())


def _running_total(progress: Callable[[int], None] | None) -> Callable[[int], None]:
    """Return a callback that takes increments, and reports their sum to `progress`."""
    total = 0
    report = progress or unheard

    def add(count: int) -> None:
        nonlocal total
        total += count
        report(total)

    return add


def _message_to_replay(record: DeadLetterRecord) -> Message:
    message = replace(record.message, only_group=record.group)
    if EXTERNAL_HEADER not in message.headers:
        return message

    headers = {name: value for name, value in message.headers.items() if name != EXTERNAL_HEADER}
    return replace(message, topic=return_topic(message.topic), headers=headers)
