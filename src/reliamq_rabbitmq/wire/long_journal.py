"""Reads a journal of any length, in portions, and only as fast as the caller takes the records."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager

from aiormq.connection import Connection

from reliamq.parts.paging import PAGE
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, Fate, Received
from reliamq_rabbitmq.wire.connection import answered, short_channel, version_of
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import KNOCK, KNOCKED_AT, Journal

__all__ = ["LongJournal", "open_long_journal"]

PORTION = 4000
"""How many records one consumer receives.  The broker reads them all from its disk before it sends the first."""
MOST_PASSED = 500
"""How many records that stay may be held in front of one that is removed."""
GATHER_SECONDS = 0.1
WAIT_SECONDS = 600.0
"""How long a reader waits for its turn, or for the next record."""


class LongJournal(Journal):
    """A journal whose reader makes a new consumer for each portion, because one consumer holds only 65,535 records.

    Before RabbitMQ 4.0 that is not safe, and the reader gets only so many records; see `is_full`.
    If a reader leaves early, the broker puts its records behind the others.  So their order is not that of writing.
    """

    def __init__(self, channel: Channel, queue: str, settings: RabbitmqSettings) -> None:
        self._waiting: list[Received] = []
        super().__init__(channel, channel, queue, self._waiting.append, settings.ack_timeout_seconds)
        self._in_portions, self._seconds = version_of(channel.connection) >= (4, 0), settings.request_timeout_seconds
        self._turn, self._in_portion = 0, 0
        self._released = 0  # how many of the records that stay were given back
        self._wanted = asyncio.Event()  # is clear while the caller works on a page

    async def open(self) -> None:
        """Join the line of processes that want to read the queue."""
        if self._in_portions:
            await self._channel.consume(self._queue, prefetch=PORTION, deliver=self._take, cancelled=self._end)
        else:
            await super().open()

    async def pages(self) -> AsyncGenerator[list[Received], None]:
        """Wait for this reader's turn, and yield all records that exist by then."""
        reading = asyncio.create_task(self.read_all())
        try:
            while await self._gather(reading):
                page, self._waiting[:PAGE] = self._waiting[:PAGE], []
                yield page
        finally:
            self._wanted.set()
            await run_shielded(end_tasks({reading}))
            if not reading.cancelled():
                reading.exception()  # a caller who has left needs no error

    async def _gather(self, reading: asyncio.Task[None]) -> bool:
        """Wait for records, and return False if no more will come.  Raises the error of `reading`."""
        await asyncio.sleep(0)
        if len(self._waiting) < PORTION:
            self._wanted.set()
        async with asyncio.timeout(WAIT_SECONDS):
            while not self._waiting and not reading.done():
                await asyncio.wait({reading}, timeout=GATHER_SECONDS)
        self._wanted.clear()
        if not self._waiting:
            await answered(reading, self._seconds)
        return bool(self._waiting)

    async def remove_among(self, tags: Sequence[int], staying: Sequence[int]) -> None:
        """Remove records, and give back the records in front of them.  staying: the tags of all others, ascending.

        For each acknowledgement, the broker walks through all that the channel holds in front of it.  So the tags must
        ascend too, from call to call.
        """
        passed = bisect_left(staying, min(tags, default=0))
        if self._in_portions and passed - self._released > MOST_PASSED:
            await self._channel.requeue_up_to(staying[passed - 1])
            self._released = passed
        await self.remove(tags)
        await answered(self.flush(), self._seconds)

    async def settle(self) -> None:
        """Wait until the removed records are gone from the queue."""
        if not self._released:
            return await super().settle()
        # A knock would come back only behind all that was given back.  So these two are left for the next reader
        for _ in range(2):
            forgotten = header_table([(KNOCK, "-"), (KNOCKED_AT, "0")])
            if Fate.CONFIRMED not in await self.write([(forgotten, b"")], deadline=time.monotonic() + WAIT_SECONDS):
                raise self.failure()
        return None

    @property
    def is_full(self) -> bool:
        """Whether this reader cannot get more records until some are removed."""
        return super().is_full and not self._in_portions

    async def _has_room(self) -> bool:
        if self._in_portions and self._in_portion >= PORTION:
            await self._wanted.wait()
            self._turn, self._in_portion = self._turn + 1, 0
            await answered(self._channel.consume_more(self._queue, self._turn), self._seconds)
        return not self.is_full

    async def _wait(self, seconds: float) -> bool:
        is_spent = self._in_portions and self._in_portion >= PORTION  # then nothing comes before the next consumer
        return is_spent or self._heard or await super()._wait(seconds)

    def _take(self, received: Received) -> None:
        self._in_portion += 1
        super()._take(received)


@asynccontextmanager
async def open_long_journal(
    connection: Connection, settings: RabbitmqSettings, queue: str
) -> AsyncIterator[LongJournal]:
    """Join the processes that take turns to read a queue, and leave them after the `with` block."""
    async with short_channel(connection, settings, confirms=True) as channel:
        journal = LongJournal(channel, queue, settings)
        await answered(journal.open(), settings.request_timeout_seconds)
        yield journal
