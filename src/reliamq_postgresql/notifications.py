"""Wakes readers when their partitions have new records, with `LISTEN` and one polling statement for all of them.

A publisher sends `NOTIFY` only after its commit, because the commits of all notifying transactions on a server are
serialized. A notification is therefore lost if the process crashes in between, so readers also poll.
Readers in the publisher's own process are woken directly.
"""

import asyncio
import logging
import time
from collections.abc import Mapping
from math import inf

from reliamq.parts.pause import wait_for_event
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_postgresql import statements
from reliamq_postgresql.pool import Pool, Session

logger = logging.getLogger("reliamq.postgresql")

MAX_WAIT_SECONDS = 5.0
"""How long a reader waits for new records."""
POLL_SECONDS = 2.0
POOLER_POLL_SECONDS = 0.1
"""The polling interval behind a pooler such as PgBouncer, through which no notifications arrive."""
BUSY_SECONDS = 0.03
"""For this long after new records, readers poll every `BUSY_POLL_SECONDS`, and publishers need not notify."""
BUSY_POLL_SECONDS = 0.01


class Notifier:
    """Sends and receives the notifications of one process."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

        self._unsent_topics: set[str] = set()
        self._last_append_at: dict[str, float] = {}
        self._send_task = asyncio.create_task(asyncio.sleep(0))  # a placeholder until there is work

        self._watch_task = self._send_task
        self._listener: Session | None = None
        self._wakeup = asyncio.Event()
        self._ends: dict[str, dict[int, int]] = {}  # the last positions of the topics that are read
        self._waiters: dict[asyncio.Future[int | Exception], tuple[str, int, int]] = {}
        self._grown_at = -inf

    def notify(self, topic: str, ends: Mapping[int, int], started_at: float) -> None:
        """Make sure that readers learn of a commit.

        Args:
            topic: The topic that has new records.
            ends: The last position of each partition that has new records.
            started_at: When the statement was sent, in monotonic seconds.
        """
        # `_ends` is left to the poll, which must see the growth in order to keep polling quickly
        self._wake_readers({topic: ends})

        previous = self._last_append_at.get(topic, -inf)
        self._last_append_at[topic] = started_at
        if time.monotonic() - previous < BUSY_SECONDS:  # readers are still polling because of the previous commit
            return

        self._unsent_topics.add(topic)
        if self._send_task.done():
            self._send_task = asyncio.create_task(self._send_notifications())

    async def _send_notifications(self) -> None:
        while self._unsent_topics:
            topics = list(self._unsent_topics)
            self._unsent_topics = set()
            try:
                await self._pool.run(statements.NOTIFY, topics)
            except (BrokerUnavailable, ConfigurationError) as error:
                logger.debug("cannot notify readers, so they will find the messages by polling: %s", error)

    async def wait_for_records(self, topic: str, partition: int, position: int) -> int | None:
        """Wait until a partition ends beyond a position, and return its end, or None after `MAX_WAIT_SECONDS`."""
        if topic not in self._ends:
            if not self._ends:
                self._watch_task = asyncio.create_task(self._watch())
            self._ends[topic] = {}
            self._wakeup.set()

        if (end := self._ends[topic].get(partition, 0)) > position:
            return end

        waiter: asyncio.Future[int | Exception] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = topic, partition, position
        try:
            await asyncio.wait([waiter], timeout=MAX_WAIT_SECONDS)
        finally:
            del self._waiters[waiter]

        result = waiter.result() if waiter.done() else None
        if isinstance(result, Exception):
            raise result
        return result

    def _wake_readers(self, ends: Mapping[str, Mapping[int, int]]) -> None:
        """Wake the readers whose partition ends beyond their position. `ends` is by topic and partition."""
        for waiter, (topic, partition, position) in self._waiters.items():
            if topic in ends and not waiter.done() and (end := ends[topic].get(partition, 0)) > position:
                waiter.set_result(end)

    def _fail_readers(self, error: Exception) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(error)

    async def _watch(self) -> None:
        while True:
            self._wakeup.clear()
            started_at = time.monotonic()
            try:
                await self._poll()
            except Exception as error:  # each waiting reader raises it
                self._fail_readers(error)
            else:
                self._wake_readers(self._ends)

            if started_at < self._grown_at + BUSY_SECONDS:
                interval = BUSY_POLL_SECONDS
            elif self._listener is None or self._listener.direct:
                interval = POLL_SECONDS
            else:
                interval = POOLER_POLL_SECONDS
            await wait_for_event(self._wakeup, interval)

    async def _poll(self) -> None:
        if self._listener is None or self._listener.connection.is_closed():
            self._listener = await self._pool.connect(self._on_notification)

        for topic, partition, end in await self._pool.run(statements.END_POSITIONS, list(self._ends)):
            if self._ends[topic].get(partition) != end:
                self._ends[topic][partition] = end
                self._grown_at = time.monotonic()

    def _on_notification(self, _connection: object, _process: int, _channel: str, topic: object) -> None:
        if topic in self._ends:
            self._wakeup.set()

    async def aclose(self) -> None:
        await asyncio.wait([self._send_task], timeout=1)  # so that the last messages do not wait for the next poll
        await end_tasks({self._send_task, self._watch_task})
        if self._listener is not None:
            self._pool.discard(self._listener)
