"""Wakes readers when their partitions have new records, with `LISTEN` and one polling statement for all of them.

A publisher sends `NOTIFY` only after its commit, because the commits of all notifying transactions on a server are
serialized. A notification is therefore lost if the process crashes in between, so readers also poll.
Readers in the publisher's own process are woken directly.

The payload `TOPIC PARTITION:END …` names the new end positions, which saves the readers a statement. It is followed by
the payload `TOPIC`, the only one that version 0.2 sends and understands.
"""

import asyncio
import logging
import re
import time
from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from reliamq.parts.pause import wait_for_event
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_postgresql import statements
from reliamq_postgresql.pool import Pool, Session

logger = logging.getLogger("reliamq.postgresql")

MAX_WAIT_SECONDS = 5.0
"""How long a reader waits for new records, unless it has a deadline of its own."""
POLL_SECONDS = 2.0
POOLER_POLL_SECONDS = 0.1
"""The polling interval behind a pooler such as PgBouncer, through which no notifications arrive."""
BUSY_SECONDS = 0.03
"""For this long after records that no notification has announced, readers poll every `BUSY_POLL_SECONDS`.

A publisher of version 0.2 relies on that: it sends no notification this soon after its previous commit.
"""
BUSY_POLL_SECONDS = 0.01
PAUSE_SECONDS = 0.003
"""The commits during this pause after a notification share the next one."""
DETAILED = re.compile(r"\S+( \d{1,5}:\d{1,19})+", re.ASCII)


class _Waiter(NamedTuple):
    partition: int
    position: int
    connects: int | None  # if set, the wait ends when the pool has connected again
    result: asyncio.Future[int | Exception | None]

    def wake(self, result: int | Exception | None) -> None:
        if not self.result.done():
            self.result.set_result(result)


class Notifier:
    """Sends and receives the notifications of one process."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._failure_log = OutageLog(logger)

        self._unsent: dict[str, dict[int, int]] = {}  # end positions by topic and partition
        self._send_task = asyncio.create_task(asyncio.sleep(0))  # a placeholder until there is work

        self._watch_task = self._send_task
        self._listener: Session | None = None
        self._wakeup = asyncio.Event()
        self._ends: dict[str, dict[int, int]] = {}  # the last positions of the topics that are read
        self._waiters: dict[str, list[_Waiter]] = {}  # by topic
        self._unannounced: dict[tuple[str, int | None], float] = {}  # when each partition grew without a notification
        self._last_detailed: tuple[int, str] | None = None  # the process and the topic of the previous notification

    def notify(self, topic: str, ends: Mapping[int, int]) -> None:
        """Make sure that readers learn of a commit. `ends` has the last position of each partition that has grown."""
        self._learn(topic, ends)
        self._unsent.setdefault(topic, {}).update(ends)
        if self._send_task.done():
            self._send_task = asyncio.create_task(self._send_notifications())

    async def _send_notifications(self) -> None:
        while self._unsent:
            payloads = [payload for topic, ends in self._unsent.items() for payload in _payloads(topic, ends)]
            self._unsent = {}
            try:
                await self._pool.run(statements.NOTIFY, payloads, urgent=True)
            except (BrokerUnavailable, ConfigurationError) as error:
                self._failure_log.warning("cannot notify readers, so they will find the messages by polling: %s", error)
            await asyncio.sleep(PAUSE_SECONDS)

    def _learn(self, topic: str, ends: Mapping[int, int]) -> None:
        """Record the end positions that a publisher has announced, and wake their readers."""
        if (known := self._ends.get(topic)) is None:
            return

        for partition, end in ends.items():
            if end >= known.get(partition, 0):
                known[partition] = end
                self._unannounced.pop((topic, partition), None)
        self._wake_readers(topic)

    async def wait_for_records(
        self, topic: str, partition: int, position: int, until: float | None = None
    ) -> int | None:
        """Wait until a partition ends beyond a position, and return its end, or None after `MAX_WAIT_SECONDS`.

        With `until`, return None at that monotonic time instead, or in the first poll after a reconnect.
        """
        if topic not in self._ends:
            if not self._ends:
                self._watch_task = asyncio.create_task(self._watch())
            self._ends[topic] = {}
            self._waiters[topic] = []
            self._wakeup.set()

        if (end := self._ends[topic].get(partition, 0)) > position:
            return end

        loop = asyncio.get_running_loop()
        waiter = _Waiter(partition, position, None if until is None else self._pool.connects, loop.create_future())
        timer = loop.call_later(MAX_WAIT_SECONDS if until is None else until - time.monotonic(), waiter.wake, None)
        self._waiters[topic].append(waiter)
        try:
            result = await waiter.result
        finally:
            timer.cancel()
            self._waiters[topic].remove(waiter)

        if isinstance(result, Exception):
            raise result
        return result

    def _wake_readers(self, topic: str) -> None:
        ends = self._ends[topic]
        for waiter in self._waiters[topic]:
            if (end := ends.get(waiter.partition, 0)) > waiter.position:
                waiter.wake(end)
            elif waiter.connects not in (None, self._pool.connects):
                waiter.wake(None)

    def _fail_readers(self, error: Exception) -> None:
        for waiters in self._waiters.values():
            for waiter in waiters:
                waiter.wake(error)

    async def _watch(self) -> None:
        while True:
            self._wakeup.clear()
            started_at = time.monotonic()
            try:
                await self._poll()
            except Exception as error:  # each waiting reader raises it
                self._fail_readers(error)
            else:
                for topic in self._ends:
                    self._wake_readers(topic)

            if started_at < max(self._unannounced.values(), default=-inf) + BUSY_SECONDS:
                interval = BUSY_POLL_SECONDS
            elif self._listener is None or self._listener.direct:
                interval = POLL_SECONDS
            else:
                interval = POOLER_POLL_SECONDS
            await wait_for_event(self._wakeup, interval)

    async def _poll(self) -> None:
        if self._listener is None or self._listener.connection.is_closed():
            self._listener = await self._pool.connect(self._on_notification)

        before = {topic: dict(ends) for topic, ends in self._ends.items()}
        for topic, partition, end in await self._pool.run(statements.END_POSITIONS, list(before)):
            known = self._ends[topic].get(partition, 0)
            # An end goes back after a data loss, but a notification that arrived during the statement is newer
            if end > known or end < known == before[topic].get(partition):
                self._ends[topic][partition] = end
                self._unannounced[topic, partition] = time.monotonic()

    def _on_notification(self, _connection: object, process: int, _channel: str, payload: str) -> None:
        topic, *pairs = payload.split(" ")
        is_repetition = self._last_detailed == (process, payload)
        self._last_detailed = (process, topic) if pairs else None

        if pairs and DETAILED.fullmatch(payload):
            self._learn(topic, {int(pair.partition(":")[0]): int(pair.partition(":")[2]) for pair in pairs})
        elif topic in self._ends and not is_repetition:
            self._unannounced[topic, None] = time.monotonic()
            self._wakeup.set()

    async def aclose(self) -> None:
        await asyncio.wait([self._send_task], timeout=1)  # so that the last messages do not wait for the next poll
        await end_tasks({self._send_task, self._watch_task})
        if self._listener is not None:
            self._pool.discard(self._listener)


def _payloads(topic: str, ends: Mapping[int, int]) -> list[str]:
    # Even 64 partitions use only a fifth of the 8,000 bytes that PostgreSQL allows
    detailed = " ".join([topic, *(f"{partition}:{end}" for partition, end in ends.items())])
    return [detailed, topic]
