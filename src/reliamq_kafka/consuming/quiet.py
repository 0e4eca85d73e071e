"""Moves a consumer's fetches to the shared fetch of its process while they return nothing.

aiokafka sees one long fetch, which ends with the first records. The consumer's own fetch and the shared one overlap, so
a broker always has a request to answer, and `TruncationDetector` can treat both as one uninterrupted series. After a
few records, the shared fetch goes on from the next offsets, so the consumer sends no fetch of its own.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from aiokafka import TopicPartition
from aiokafka.cluster import ClusterMetadata
from aiokafka.protocol.fetch import FetchRequest, FetchResponse_v11

from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.private.client import client_of
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.shared_fetch import Watch
from reliamq_kafka.wire.truncation import TruncationDetector

__all__ = ["QuietFetches"]

QUIET_SECONDS = 2.0
"""After this time without a record or an error from a broker, the shared fetch takes over."""
DISCONNECT_SECONDS = 20.0
"""After this further time, the consumer closes its own connection to that broker."""


class QuietFetches:
    """Sends the fetches of a consumer of one topic."""

    def __init__(self, consumer: Consumer, admin: Admin, detector: TruncationDetector) -> None:
        self._consumer = consumer
        self._admin = admin
        self._detector = detector
        self._client = client_of(consumer)
        self._quiet_since: dict[int, float] = {}  # by broker
        self._watches: dict[int, Watch] = {}
        self._successors: dict[int, tuple[Watch, Any]] = {}  # each with an empty response
        self._client.cluster.add_listener(self._check_leaders)

    def interrupt(self) -> None:
        """End the long fetches. Call this after changing a position."""
        self._successors.clear()  # they expire
        for watch in self._watches.values():
            watch.end({})

    async def fetch(self, broker: int, request: FetchRequest, *, may_wait: bool) -> Any:
        """Return a screened response. With `may_wait`, that can take until there are records."""
        now = time.monotonic()
        quiet_since = self._quiet_since.pop(broker, now)
        offsets = {(topic, number): offset for topic, parts in request.topics for number, offset, _ in parts}
        successor, empty = self._successors.pop(broker, (None, None))

        # aiokafka sends a broker one fetch at a time, so a partition that is left out would have to wait too.
        is_quiet = may_wait and now - quiet_since >= QUIET_SECONDS and offsets.keys() == self._led_by(broker)
        watching: AbstractContextManager[Watch | None]
        if successor is not None and is_quiet and successor.continues_at(offsets):
            watching = self._admin.shared_fetch(broker).resuming(successor)
        else:
            if successor is not None:
                successor.end({})
            empty = None
            watching = self._admin.shared_fetch(broker).watching(offsets) if is_quiet else nullcontext()

        with watching as watch:
            if watch is None:
                response = await self._consumer.send_fetch(broker, request)
            else:
                response = await self._fetch_with(watch, broker, request, empty)

        if broker in self._successors or _is_quiet(response, len(offsets)):
            self._quiet_since[broker] = quiet_since
        return response

    async def _fetch_with(self, watch: Watch, broker: int, request: FetchRequest, empty: Any) -> Any:
        """Return the next response with news. `empty` replaces the consumer's own fetch if the watch is a successor."""
        self._watches[broker] = watch
        try:
            response = empty or await self._consumer.send_fetch(broker, request)
            if watch.is_active and _is_quiet(response, len(watch.offsets)):
                empty = FetchResponse_v11(topics=[(topic, list(parts)) for topic, parts in response.topics])
                await self._wait(broker, watch, response)
                if watch.successor is not None:
                    self._successors[broker] = watch.successor, empty
            return response
        finally:
            del self._watches[broker]

    async def _wait(self, broker: int, watch: Watch, response: Any) -> None:
        """Wait for records or an error, and put them into the consumer's own last response, which is empty."""
        ((_, parts),) = response.topics
        closing = asyncio.get_running_loop().call_later(DISCONNECT_SECONDS, self._consumer.disconnect, broker)
        try:
            while _is_quiet(response, len(watch.offsets)):
                await watch.changed.wait()
                watch.changed.clear()

                if watch.has_failed:  # the consumer's own connection and metadata are probably stale too
                    self._consumer.disconnect(broker)
                    self._client.force_metadata_update()
                if watch.replies == {}:
                    parts.clear()
                    return

                parts[:] = [(watch.replies or {}).get(part[0], part) for part in parts]
                self._detector.note_responses(
                    [part[0] for part in parts], None if watch.has_gap else watch.responded_at
                )
                watch.has_gap = False
                await self._consumer.screen_response(broker, response, time.monotonic())
        finally:
            closing.cancel()

    def _led_by(self, broker: int) -> set[TopicPartition]:
        leader_of = self._client.cluster.leader_for_partition
        return {part for part in self._consumer.assignment() if leader_of(part) == broker}

    def _check_leaders(self, _: ClusterMetadata) -> None:
        for broker, watch in self._watches.items():
            if watch.offsets.keys() != self._led_by(broker):
                watch.end({})


def _is_quiet(response: Any, count: int) -> bool:
    """Return whether a response has the version of the shared fetch, and `count` partitions with nothing to report."""
    empty = sum(not part[1] and not part[-1] for _, parts in response.topics for part in parts)
    return empty == count and isinstance(response, FetchResponse_v11)
