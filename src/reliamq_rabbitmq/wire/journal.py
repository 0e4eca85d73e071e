"""Stores a small set of records in a quorum queue, of which only one process at a time is the reader.

The reader is the queue's single active consumer.  When it is gone, the next reader gets all records that were confirmed
and that nobody has removed, in order.  To find out whether it has read them all, a reader writes a *knock*, which is a
record that comes back to it after all others.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from aiormq.connection import Connection

from reliamq.parts.pause import wait_for_event
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, Fate, Received
from reliamq_rabbitmq.wire.connection import answered, short_channel
from reliamq_rabbitmq.wire.frames import Outgoing, header_table, media_type
from reliamq_rabbitmq.wire.records import number_in

__all__ = ["Journal", "empty_record", "open_journal"]

KNOCK, KNOCKED_AT = "reliamq-knock", "reliamq-knocked-at"
KNOCK_SECONDS = 30.0
"""How long a reader waits at most before it knocks again."""
STALE = 4
"""After so many of these waits, a knock of another reader is removed: that reader has gone, or knocked again."""
FORGOTTEN_SECONDS = 3600.0
"""The age at which every reader removes a knock, by the wall clock of the reader that knocked."""
MOST_RECORDS = 65_535
"""How many records a reader can hold (AMQP 0-9-1, basic.qos: prefetch-count is a short)."""
JSON, DEFAULT_EXCHANGE = media_type("application/json"), ""


class Journal:
    """Reads, writes and removes the records of one queue, for one of the processes that take turns to read it.

    channel: receives the records.  writer: publishes them, with confirms.
    came: called with each record in order, also with own ones, but not with those that `read_all` writes.
    ack_timeout: after so many seconds the broker ends a reader that has not acknowledged a record.
    lost: an event that is set when this process can no longer read the queue.
    """

    def __init__(
        self, channel: Channel, writer: Channel, queue: str, came: Callable[[Received], None], ack_timeout: float
    ) -> None:
        self._channel, self._writer, self._queue, self._came = channel, writer, queue, came
        self._knock, self._knock_seconds = "", min(KNOCK_SECONDS, ack_timeout / 2 / STALE)
        self._knocks: dict[int, float] = {}  # those of other readers, and when they came
        self._done: list[int] = []  # tags of knocks to remove
        self._news = asyncio.Event()
        self._heard, self._held = False, 0  # held: records that this reader has and nobody has removed
        self.lost = asyncio.Event()

    async def open(self) -> None:
        """Join the line of processes that want to read the queue."""
        await self._channel.consume(self._queue, prefetch=MOST_RECORDS, deliver=self._take, cancelled=self._end)

    async def read_all(self) -> None:
        """Wait for this reader's turn, then read all records that exist by then, or the first `MOST_RECORDS`."""
        # When the first knock comes back, it is this reader's turn.  But an earlier reader may have written more
        # records after the knock.  So a second knock must come back after them.
        for _ in ("its turn", "all records"):
            await self._knock_until_heard()
        await self.tidy()

    async def _knock_until_heard(self) -> None:
        self._knock, self._heard, knocked_at = str(uuid.uuid4()), False, float("-inf")
        while not self._heard and await self._has_room():
            if self.lost.is_set():
                raise self.failure()
            if time.monotonic() - knocked_at > self._knock_seconds:
                knocked_at = time.monotonic()
                header = header_table([(KNOCK, self._knock), (KNOCKED_AT, str(time.time()))])
                await self.write([(header, b"")], deadline=knocked_at + KNOCK_SECONDS)
            else:
                await self._wait(self._knock_seconds)

    @property
    def is_full(self) -> bool:
        """Whether this reader holds so many records that no more come until some are removed."""
        return self._held >= MOST_RECORDS

    async def _has_room(self) -> bool:
        return not self.is_full

    async def read_until_quiet(self, seconds: float) -> None:
        """Read records until none has come for `seconds`.  Call `read_all` before you remove any of them."""
        # If another process is still the reader, none comes at all.  Nothing is written here that would show this.
        quiet_since = time.monotonic()
        while (left := quiet_since + seconds - time.monotonic()) > 0:
            if self.lost.is_set():
                raise self.failure()
            if await self._wait(left):
                quiet_since = time.monotonic()

    async def renew(self, tags: Sequence[int]) -> None:
        """Have the broker deliver records again at once, with other tags.  tags: those that the records have now."""
        self._held -= len(tags)
        for tag in tags:
            await self._channel.requeue(tag)

    async def _wait(self, seconds: float) -> bool:
        self._news.clear()
        return self.lost.is_set() or await wait_for_event(self._news, seconds)

    async def write(self, records: Sequence[tuple[bytes, bytes]], *, deadline: float) -> Sequence[Fate]:
        """Write records (encoded headers, body), and return what became of each.  deadline: monotonic seconds."""
        outgoing = [Outgoing(DEFAULT_EXCHANGE, self._queue, JSON, headers, body) for headers, body in records]
        return await self._writer.publish(outgoing, deadline=deadline)

    async def remove(self, tags: Sequence[int]) -> None:
        """Remove the records that came with these tags."""
        self._held -= len(tags)
        await self._channel.ack(tags)

    async def tidy(self) -> None:
        """Remove the records that `read_all` wrote in any process, unless that process still waits for them."""
        before = time.monotonic() - STALE * self._knock_seconds
        stale = [tag for tag, since in self._knocks.items() if since < before]
        for tag in stale:
            del self._knocks[tag]
        done, self._done = [*self._done, *stale], []
        if done:
            await self.remove(done)

    async def flush(self) -> None:
        """Wait until the broker has read which records to remove.  `settle` waits until they are gone."""
        await self._channel.flush(MOST_RECORDS)  # the queue itself may learn it a moment later

    async def settle(self) -> None:
        """Wait until the removed records are gone from the queue."""
        # Inside the broker, a channel sends no more acknowledgements to a queue while 32 of them are unanswered, and
        # forgets the rest when it closes (`rabbit_fifo_client`, SOFT_LIMIT).  So two records are written.  When the
        # first is confirmed, the channel has sent all acknowledgements.  When the second is, they have arrived.
        await self.read_all()
        await self.flush()

    def _take(self, received: Received) -> None:
        self._held += 1
        knock = received.headers.get(KNOCK)
        if knock is None:
            self._came(received)
        elif knock == self._knock:
            self._heard = True
            self._done.append(received.tag)
        elif time.time() - number_in(received.headers.get(KNOCKED_AT)) > FORGOTTEN_SECONDS:
            self._done.append(received.tag)
        else:
            self._knocks[received.tag] = time.monotonic()
        self._news.set()

    def _end(self) -> None:
        self.lost.set()
        self._news.set()

    def failure(self) -> ConnectionLost:
        """Return an error that says why this process can no longer read the queue."""
        return ConnectionLost(f"{self._queue}: {self._channel.lost or 'the queue is gone, or its leader'}")


def empty_record(queue: str) -> Outgoing:
    """Return a record that any reader of the queue removes unread: a knock that is already too old."""
    headers = header_table([(KNOCK, "probe"), (KNOCKED_AT, "0")])
    return Outgoing(DEFAULT_EXCHANGE, queue, JSON, headers, b"")


@asynccontextmanager
async def open_journal(
    connection: Connection,
    settings: RabbitmqSettings,
    queue: str,
    came: Callable[[Received], None],
    writer: Channel | None = None,
) -> AsyncIterator[Journal]:
    """Join the processes that take turns to read the records of a queue, and leave them after the `with` block.

    came: called with each record, as soon as it is this process's turn.
    writer: a channel for writing records; None: the same one as for reading.
    """
    # A writer on another connection lets reading go on while the broker accepts no messages
    async with short_channel(connection, settings, confirms=writer is None) as channel:
        journal = Journal(channel, writer or channel, queue, came, settings.ack_timeout_seconds)
        await answered(journal.open(), settings.request_timeout_seconds)
        yield journal
