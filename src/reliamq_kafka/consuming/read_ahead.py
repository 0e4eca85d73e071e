"""Keeps a consumer's fetches within the read-ahead budget of its process (C10).

A broker returns at least one whole record batch, which may have a megabyte. So there is one account for the whole
subscription, and not one for each partition. It covers the windows, the client's buffer and the expected responses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from aiokafka import TopicPartition
from aiokafka.protocol.fetch import FetchRequest, FetchResponse_v11

from reliamq.parts.pause import wait_for_event
from reliamq.runtime.read_ahead import Account
from reliamq_kafka.consuming.quiet import QuietFetches
from reliamq_kafka.consuming.window import RECORD_OVERHEAD_BYTES, PartitionWindow
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.records import Record
from reliamq_kafka.wire.shared_fetch import READ_COMMITTED, WAIT_SECONDS

__all__ = ["ReadAhead"]

BATCH_BYTES = 1024 * 1024
"""The usual limit of a record batch, and of one partition's part of a response."""
MIN_FETCH_BYTES = 128 * 1024
BACKLOG_BYTES = MIN_FETCH_BYTES // 2
"""A response of this size suggests that the broker has more records."""


class ReadAhead:
    """Delays and limits the fetches of a consumer of one topic. Assign `fetch` to `Consumer.on_fetch`.

    Attributes:
        wait_seconds: How long a broker without a backlog waits for records.
    """

    def __init__(
        self, consumer: Consumer, fetches: QuietFetches, windows: Mapping[int, PartitionWindow], account: Account
    ) -> None:
        self.wait_seconds = WAIT_SECONDS
        self._consumer = consumer
        self._fetches = fetches
        self._windows = windows
        self._account = account
        self._caught_up = set[int]()  # brokers
        self._reservations = 0
        self._is_starved = False
        self._rationed = set[int]()  # the partitions that were last fetched although the account was full
        self._may_fetch = asyncio.Event()

    def restart(self) -> None:
        """Expect a backlog on every broker. Call this after changing a position."""
        self._caught_up.clear()
        self._fetches.interrupt()

    def update(self, *, is_starved: bool) -> None:
        """Count the buffered bytes again. `is_starved` says that the worker asked for messages and got none."""
        self._is_starved = is_starved
        self._wake_fetches()

    def _wake_fetches(self) -> None:
        if self._room() or self._is_blocked():
            self._may_fetch.set()

    def _room(self) -> int:
        buffered = sum(window.buffered_bytes for window in self._windows.values())
        self._account.hold(buffered + self._consumer.buffer.size)
        return self._account.room

    # --- partitions that cannot deliver ----------------------------------------------------------------------------

    def _is_blocked(self) -> bool:
        """Return whether the account holds only records that cannot be delivered now, such as retries."""
        return self._is_starved and not self._reservations and not self._consumer.buffer

    def _ration(self, number: int) -> int:
        """Return the bytes that a partition may still buffer while others block the account."""
        window = self._windows.get(number)
        return 0 if window is None else self._account.even_share // len(self._windows) + 1 - window.buffered_bytes

    def admit(self, part: TopicPartition, records: Sequence[Record]) -> Sequence[Record]:
        """Return the polled records to keep, at least one. The consumer fetches the others again."""
        if part.partition in self._rationed:
            ration = max(1, self._ration(part.partition))
            for index, record in enumerate(records):
                if ration <= 0:
                    self._consumer.seek(part, record.offset)
                    return records[:index]
                ration -= len(record.value or b"") + RECORD_OVERHEAD_BYTES
        return records

    # --- fetching --------------------------------------------------------------------------------------------------

    async def fetch(self, broker: int, request: FetchRequest) -> Any:
        """Send as much of aiokafka's request as the budget allows, and return the response."""
        ((topic, requested),) = request.topics
        if not self._select(requested):
            self._caught_up.discard(broker)
            self._may_fetch.clear()
            await self._consumer.release_last_response(broker)
            await wait_for_event(self._may_fetch, WAIT_SECONDS)  # other subscriptions make room without notice
        if not (parts := self._select(requested)):
            return FetchResponse_v11(topics=[])

        room = self._account.room
        if room:
            self._rationed.difference_update(part[0] for part in parts)
        else:
            self._rationed.update(part[0] for part in parts)

        send = self._poll if broker in self._caught_up else self._fetch_backlog
        self._caught_up.add(broker)  # also after an error, so that a silent broker holds no further reservation
        response = await send(broker, topic, parts, room)

        sizes = _sizes(response)
        if sum(sizes) >= BACKLOG_BYTES:
            self._caught_up.discard(broker)
        self._consumer.buffer.max_decompressed_bytes = max(MIN_FETCH_BYTES, self._account.room) // max(1, len(sizes))
        return response

    def _select(self, parts: Sequence[tuple[int, int, int]]) -> Sequence[tuple[int, int, int]]:
        if self._room():
            return parts
        return [part for part in parts if self._ration(part[0]) > 0] if self._is_blocked() else []

    async def _fetch_backlog(self, broker: int, topic: str, parts: Sequence[Any], room: int) -> Any:
        """Reserve room for a response, and do not let the broker wait meanwhile."""
        size = min(room // 2, BATCH_BYTES * len(parts))
        self._reservations += 1
        try:
            with self._account.reserving(max(size, BATCH_BYTES)):
                return await self._fetches.fetch(broker, _request(topic, parts, size, 0), may_wait=False)
        finally:
            self._reservations -= 1
            self._wake_fetches()

    async def _poll(self, broker: int, topic: str, parts: Sequence[Any], room: int) -> Any:
        """Wait for new records without a reservation, because quiet topics would use up the budget."""
        request = _request(topic, parts, min(room, self._account.even_share), self.wait_seconds)
        response = await self._fetches.fetch(broker, request, may_wait=self.wait_seconds == WAIT_SECONDS)

        if room and sum(_sizes(response)) >= BACKLOG_BYTES and not self._room():  # another broker was faster
            self._caught_up.discard(broker)
            response.topics = []
        return response


def _request(topic: str, parts: Sequence[Any], size: int, seconds: float) -> FetchRequest:
    # aiokafka has shuffled the partitions, so each gets its turn at a response that has room for only one.
    return FetchRequest(int(seconds * 1000), 1, max(size, MIN_FETCH_BYTES), READ_COMMITTED, [(topic, parts)])


def _sizes(response: Any) -> list[int]:
    return [len(part[-1]) for _, parts in response.topics for part in parts if part[-1]]
