"""One fetch for all quiet partitions that a process consumes from a broker.

It uses a fetch session (KIP-227), so requests and responses list only the partitions that have changed. If the broker
grants no session, each request lists them all. After any failure, the consumers go back to their own fetches.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any

from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaConnectionError, KafkaError, for_code
from aiokafka.protocol.api import Request
from aiokafka.protocol.fetch import FetchRequest_v11

from reliamq.runtime.tasks import end_tasks, keep_until_it_ends
from reliamq_kafka.wire.anchors import last_anchor
from reliamq_kafka.wire.inspection import NO_REPLICA
from reliamq_kafka.wire.private.client import connections_of

__all__ = ["MAX_RESPONSE_SECONDS", "READ_COMMITTED", "WAIT_SECONDS", "SharedFetch", "Watch"]

logger = logging.getLogger("reliamq.kafka")

Offsets = Mapping[tuple[str, int], int]
"""The next offset to fetch, by topic and partition."""
WAIT_SECONDS = 0.5
"""How long a broker waits for records before it responds to a fetch."""
MAX_RESPONSE_SECONDS = 6.0
"""A slower response is an interruption: a broker that is silent for 9 s may lose and regain its partitions."""
MAX_BYTES = 1024 * 1024
FEW_BYTES = 16 * 1024
RESUME_SECONDS = 1.0
CONNECTION_GROUP = -1
READ_COMMITTED = 1
UNKNOWN = -1
NO_SESSION = 0
MAX_EPOCH = 2**31 - 1
SESSION_ERRORS = (70, 71)
"""FETCH_SESSION_ID_NOT_FOUND and INVALID_FETCH_SESSION_EPOCH."""


@dataclass(eq=False, slots=True)
class Watch:
    """One consumer's part of a shared fetch.

    Attributes:
        is_active: Whether its partitions have been requested, on a connection that the broker had already answered on.
        has_gap: Set after an interruption. The consumer resets it when it checks its logs.
        replies: Set when the watch ends: the parts of a response that have records or an error, by partition.
        has_failed: Whether it has ended because the shared fetch failed.
        changed: Set when the watch ends or has a gap.
        successor: Set when it ends with a few records: a watch from the offsets after them, which is already active.
        expires_at: When a successor ends unless its consumer has resumed it, on the monotonic clock.
    """

    offsets: Offsets
    responded_at: float
    is_active: bool = False
    has_gap: bool = False
    replies: Mapping[int, Any] | None = None
    has_failed: bool = False
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    successor: Watch | None = None
    expires_at: float = inf

    def end(self, replies: Mapping[int, Any]) -> None:
        self.replies = replies
        self.changed.set()

    def continues_at(self, offsets: Offsets) -> bool:
        """Return whether this successor can serve a fetch from these offsets."""
        return offsets == self.offsets and self.replies != {} and time.monotonic() < self.expires_at


class SharedFetch:
    """Fetches from one broker, on a separate connection of `client`, while there are watches."""

    def __init__(self, client: AIOKafkaClient, broker: int) -> None:
        self._client = client
        self._broker = broker
        self._watches = set[Watch]()
        self._task: asyncio.Task[None] | None = None
        self._session = NO_SESSION
        self._epoch = 0
        self._session_offsets: Offsets = {}

    @contextmanager
    def watching(self, offsets: Offsets) -> Iterator[Watch]:
        """Add partitions from the next request on. The caller must fetch them itself until the watch is active."""
        watch = Watch(offsets, time.monotonic())
        self._add(watch)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="Kafka shared fetch")
            keep_until_it_ends(self._task)

        try:
            yield watch
        finally:
            self._watches.discard(watch)

    @contextmanager
    def resuming(self, successor: Watch) -> Iterator[Watch]:
        """Keep a successor from expiring during the block."""
        successor.expires_at = inf
        try:
            yield successor
        finally:
            self._watches.discard(successor)

    def _add(self, watch: Watch) -> bool:
        # A request has one offset for each partition, but two groups may be at different offsets for a moment.
        for other in self._watches:
            if other.replies is None and any(other.offsets.get(part, at) != at for part, at in watch.offsets.items()):
                return False

        self._watches.add(watch)
        return True

    async def aclose(self) -> None:
        if self._task is not None:
            await end_tasks([self._task])

    async def _run(self) -> None:
        try:
            await self._fetch(0)
            connection = self._connection()
            while any(watch.replies is None for watch in self._watches):
                await self._fetch(WAIT_SECONDS, connection)
        except (KafkaError, OSError) as error:  # the consumers' own fetches report a problem that affects them
            logger.info("the shared fetch from broker %s failed; fetching separately: %r", self._broker, error)
        finally:
            for watch in self._watches:
                if watch.replies is None:
                    watch.has_failed = True
                    watch.end({})

    def _connection(self) -> object:
        return connections_of(self._client)[self._broker, CONNECTION_GROUP]

    async def _fetch(self, seconds: float, connection: object = None) -> None:
        """Send one request. Unless it is the first, its response must arrive on `connection`."""
        watches = [watch for watch in self._watches if watch.replies is None]
        offsets: dict[tuple[str, int], int] = {}
        for watch in watches:
            offsets.update(watch.offsets)
            watch.is_active = connection is not None

        response = await self._send(offsets, seconds)
        if connection is not None and connection is not self._connection():
            raise KafkaConnectionError("the connection was replaced, so the broker may have restarted")

        news = {(topic, part[0]): part for topic, parts in response.topics for part in parts if part[1] or part[-1]}
        now = time.monotonic()
        for watch in watches:
            if watch.replies is not None:  # its consumer has ended it meanwhile
                continue
            if now - watch.responded_at > MAX_RESPONSE_SECONDS:
                watch.has_gap = True
                watch.changed.set()
            watch.responded_at = now
            if news and (parts := news.keys() & watch.offsets.keys()):
                watch.end({number: news[topic, number] for topic, number in parts})
            elif now > watch.expires_at:
                watch.end({})

        for watch in watches:
            successor = _successor_of(watch)
            if successor is not None and self._add(successor):
                watch.successor = successor
        self._watches = {watch for watch in self._watches if watch.replies is None}

    async def _send(self, offsets: Offsets, seconds: float) -> Any:
        epoch = self._epoch
        request = _SessionFetch(self._session, epoch, self._session_offsets if epoch else {}, offsets, seconds)
        self._epoch = 0  # unless this request succeeds, the next one replaces the session

        response = await self._client.send(self._broker, request, group=CONNECTION_GROUP)
        if epoch and response.error_code in SESSION_ERRORS:
            return await self._send(offsets, seconds)
        if response.error_code:
            raise for_code(response.error_code)()

        self._session = response.session_id
        self._session_offsets = offsets
        if self._session != NO_SESSION:
            self._epoch = epoch % MAX_EPOCH + 1
        return response


def _successor_of(watch: Watch) -> Watch | None:
    """Return a watch from the offsets after the replies, unless they have an error or suggest a backlog."""
    if not watch.replies or watch.expires_at < inf:  # the latter has not been resumed, so its consumer is busy
        return None

    offsets = dict(watch.offsets)
    for topic, number in watch.offsets:
        if reply := watch.replies.get(number):
            anchor = last_anchor(reply[-1] or b"")
            if reply[1] or anchor is None or len(reply[-1]) > FEW_BYTES:
                return None
            offsets[topic, number] = anchor.offset + 1

    return Watch(offsets, watch.responded_at, is_active=True, expires_at=watch.responded_at + RESUME_SECONDS)


class _SessionFetch(Request[FetchRequest_v11]):  # type: ignore[misc]  # the client has no types
    """A Fetch request that changes the partitions of a session from `known` to `wanted`. Epoch 0 starts a session."""

    API_KEY = 1

    def __init__(self, session: int, epoch: int, known: Offsets, wanted: Offsets, seconds: float) -> None:
        changed = defaultdict(list)
        for (topic, number), offset in wanted.items() - known.items():
            changed[topic].append((number, UNKNOWN, offset, UNKNOWN, MAX_BYTES))

        forgotten = defaultdict(list)
        for topic, number in known.keys() - wanted.keys():
            forgotten[topic].append(number)

        self._fields = FetchRequest_v11(
            replica_id=NO_REPLICA,
            max_wait_time=int(seconds * 1000),
            min_bytes=1,
            max_bytes=MAX_BYTES,
            isolation_level=READ_COMMITTED,
            session_id=session,
            session_epoch=epoch,
            topics=list(changed.items()),
            forgotten_topics_data=list(forgotten.items()),
            rack_id="",
        )

    def build(self, request_struct_class: type[FetchRequest_v11]) -> FetchRequest_v11:
        return self._fields
