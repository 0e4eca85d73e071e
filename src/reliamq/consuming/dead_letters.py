"""Lets people look at the dead letters of an application, deliver their messages again, or remove them."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator, Sequence
from dataclasses import replace

from reliamq.parts.paging import remove_from, scan_of, unheard
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.spi import Confirmation, DeadLetterRecord, DeadLetters, Message, return_topic

__all__ = ["FOREIGN", "DeadLetterDesk"]

logger = logging.getLogger("reliamq.consuming")
AT_ONCE = 500
"""How many messages of a replay wait for their confirmations at the same time."""
GATHER_SECONDS = 1.0
"""How long a replay gathers confirmations between two removals, at least."""
LAST_REMOVAL_SECONDS = 60.0
"""The time for the last removal of a replay that ends early.  A broker may read all its dead letters to remove one."""
FOREIGN = "reliamq-foreign"
"""The header of a dead letter from another program's topic, to which no replay may write (C13)."""
Publish = Callable[[Message], Awaitable[Confirmation]]


class DeadLetterDesk:
    """Lists, replays and drops dead letters.  publish: sends a message, and raises an error if it is not confirmed."""

    def __init__(self, dead_letters: DeadLetters, publish: Publish) -> None:
        self._dead_letters, self._publish = dead_letters, publish

    async def list(
        self, *, topic: str | None = None, group: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return up to `limit` dead letters of a topic and a group, oldest first.  None: of all topics or groups."""
        return await self._dead_letters.find(topic=topic, group=group, limit=limit)

    def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield all dead letters of a topic and a group in pages, in any order.  None: of all topics or groups.

        A dead letter that exists all the time is yielded, and one that was removed before the scan is not.  An older
        dead letter of the same message and group may come beside the newest: keep the one with the latest `died_at`.
        Read to the end or close the scan (`contextlib.aclosing`) before you use the desk for anything else, because
        RabbitMQ lets one reader in at a time.  Raises BrokerUnavailable.
        """
        return scan_of(self._dead_letters, topic, group)

    async def show(self, message_id: str) -> Sequence[DeadLetterRecord]:
        """Return the dead letters of one message: one for each group that gave the message up."""
        return await self._dead_letters.find(message_id=message_id)

    async def replay(
        self,
        records: Sequence[DeadLetterRecord],
        *,
        together: bool = False,
        progress: Callable[[int], None] | None = None,
    ) -> int:
        """Deliver messages again, with the same ids, to the groups that gave them up.  Return how many.

        together: whether many keys are sent at once, which is much faster.  Each key keeps the order given.
        A dead letter is removed after its replay is confirmed (C5).  progress: gets the number confirmed so far.
        Raises Rejected or Unconfirmed if a message is not confirmed.  No more are sent then.  Its dead letter stays,
        and so do all later ones, or with `together` the later ones of its key.
        After an error or a cancellation, it takes up to a minute to remove the dead letters that are confirmed.  Some
        replayed ones may stay all the same.  Replaying them again is safe (I1).
        """
        await _Replay(self._dead_letters, self._publish, _adding_up(progress)).run(
            _by_key(records) if together else [records]
        )
        return len(records)

    async def drop(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] | None = None) -> int:
        """Remove dead letters for good, without a replay.  Return how many of them still existed.

        progress: gets the number of records that are done so far.  After an error or a cancellation, some may stay.
        """
        return await remove_from(self._dead_letters, records, _adding_up(progress))


class _Replay:
    """Sends messages in many tasks, and meanwhile removes the dead letters whose messages are confirmed."""

    def __init__(self, store: DeadLetters, publish: Publish, progress: Callable[[int], None]) -> None:
        self._store, self._publish, self._progress = store, publish, progress
        self._confirmed: list[DeadLetterRecord] = []  # and not removed yet
        self._failure: Exception | None = None
        self._may_send, self._gather_seconds = asyncio.Event(), GATHER_SECONDS
        self._may_send.set()

    async def run(self, chains: Sequence[Sequence[DeadLetterRecord]]) -> None:
        """Send the messages of each chain one after another, and many chains at once."""
        left = iter(chains)
        senders = {asyncio.create_task(self._send(left)) for _ in chains[:AT_ONCE]}
        try:
            while senders:
                _, senders = await asyncio.wait(senders, timeout=self._gather_seconds)
                await self._remove_confirmed()
        except BaseException:
            await run_shielded(self._end_early(senders))
            raise
        if self._failure is not None:
            raise self._failure

    async def _send(self, chains: Iterator[Sequence[DeadLetterRecord]]) -> None:
        """Send one chain after another, until none is left or any sender has failed."""
        try:
            for record in (one for chain in chains for one in chain):
                await self._may_send.wait()
                if self._failure is not None:
                    return
                await self._publish(_to_replay(record))
                self._confirmed.append(record)
                self._progress(1)
        except Exception as error:  # it is raised when the other senders have their outcomes
            self._failure = self._failure or error

    async def _remove_confirmed(self) -> None:
        records, began = self._confirmed.copy(), time.monotonic()

        def removing(count: int) -> None:
            if self._may_send.is_set():
                # A broker that reads all dead letters before it removes the first is asked less often
                self._gather_seconds = max(GATHER_SECONDS, time.monotonic() - began)
                self._may_send.clear()  # otherwise a slow removal would fall further and further behind

        if records:
            await remove_from(self._store, records, removing)
            del self._confirmed[: len(records)]
            self._may_send.set()

    async def _end_early(self, senders: set[asyncio.Task[None]]) -> None:
        await end_tasks(senders)
        try:
            async with asyncio.timeout(LAST_REMOVAL_SECONDS):
                await self._remove_confirmed()
        except Exception as error:  # the caller gets the error or the cancellation that ended the replay
            logger.warning("up to %d replayed messages are still dead letters: %r", len(self._confirmed), error)


def _by_key(records: Sequence[DeadLetterRecord]) -> Sequence[Sequence[DeadLetterRecord]]:
    """Return the dead letters of each key, in their order.  A message without a key stands alone."""
    chains: dict[Hashable, list[DeadLetterRecord]] = {}
    for index, record in enumerate(records):
        message = record.message
        chains.setdefault(index if message.key is None else (message.topic, message.key), []).append(record)
    return list(chains.values())


def _adding_up(progress: Callable[[int], None] | None) -> Callable[[int], None]:
    """Return a function that takes how many more are done, and tells `progress` how many are done in all."""
    done, tell = 0, progress or unheard

    def add(count: int) -> None:
        nonlocal done
        done += count
        tell(done)

    return add


def _to_replay(record: DeadLetterRecord) -> Message:
    message = replace(record.message, only_group=record.group)
    if FOREIGN not in message.headers:
        return message
    headers = {name: value for name, value in message.headers.items() if name != FOREIGN}
    return replace(message, topic=return_topic(message.topic), headers=headers)
