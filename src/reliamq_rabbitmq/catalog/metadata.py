"""Stores the metadata that services share in one quorum queue for each virtual host (S8).

A record is a *snapshot* of all entries, with a version. The current snapshot has the highest version, and is the first
record with that version. So the order of the queue decides a compare-and-set, even if the write of a process that was
cut off arrives late.

Each call becomes the queue's single active consumer, reads up to a marker of its own, and closes its channel, which
returns the current snapshot to the queue. The queue is never left empty, so the first delivery shows that the consumer
is active.

A call that has to wait publishes a marker with a reply address. The active consumer answers all such markers with its
snapshot. So many readers cost little more time than one, and a writer whose revision is outdated needs no turn either.
"""

from __future__ import annotations

import asyncio
import json
import time
import uuid
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.parts.pause import wait_for_event
from reliamq.spi import MetadataEntry
from reliamq_rabbitmq.catalog.names import METADATA
from reliamq_rabbitmq.catalog.propagation import wait_for_other_nodes
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import DIRECT_REPLY_TO, Channel, ConnectionLost, PublishResult, Received
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, close, connect, temporary_channel, translate_errors
from reliamq_rabbitmq.wire.frames import Outgoing, Properties, header_table
from reliamq_rabbitmq.wire.journal import DEFAULT_EXCHANGE, JSON, MAX_RECORDS, publish_when_running
from reliamq_rabbitmq.wire.servers import avoid_node

__all__ = ["RabbitmqMetadata", "open_metadata"]


TOKEN_HEADER = "reliamq-token"  # noqa: S105  # a header's name
"""A random value by which a process recognizes the record that it has published."""
MAX_HEARTBEAT_SECONDS = 3
"""A frozen process blocks all others until the broker closes its connection, after two or three heartbeats."""
ACTIVATION_SECONDS = 0.02
"""After this long without a delivery, another consumer is probably active, or the queue is empty."""
MAX_MARKERS = 4
"""A call waits for its turn for this many request timeouts, as long as the broker confirms a marker before each."""
REWRITE_SECONDS = 60.0
"""A reader rewrites a snapshot of this age, because a queue cannot truncate its Raft log past its oldest message."""

_missing_queues: set[tuple[tuple[str, ...], str]] = set()
"""The servers and virtual hosts on which this process has last found no queue. Another may be creating it."""


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """All entries. The revision of an entry is the version that has last changed it."""

    version: int = 0
    entries: Mapping[str, MetadataEntry] = field(default_factory=dict)
    written_at: float = 0.0

    def encode(self) -> bytes:
        entries = {name: [entry.revision, b64encode(entry.value).decode()] for name, entry in self.entries.items()}
        return json.dumps({"version": self.version, "written_at": self.written_at, "entries": entries}).encode()

    @classmethod
    def decode(cls, body: bytes) -> _Snapshot | None:
        """Return None for a marker, or a message that reliamq has not written."""
        with suppress(ValueError, TypeError, KeyError, AttributeError):
            stored = json.loads(body)
            rows = stored["entries"].items()
            entries = {name: MetadataEntry(b64decode(value), revision) for name, (revision, value, *_) in rows}
            return cls(int(stored["version"]), entries, float(stored["written_at"]))
        return None


ReplyFilter = Callable[[_Snapshot], bool]
"""Returns whether a call can finish with a snapshot that the active consumer has sent."""


class _Session:
    """Consumes the queue on one channel."""

    def __init__(self, channel: Channel, settings: RabbitmqSettings, accepts_reply: ReplyFilter) -> None:
        self._accepts_reply = accepts_reply
        self._channel = channel
        self._timeout = settings.request_timeout_seconds
        self._snapshots: list[tuple[_Snapshot, Received]] = []
        self._tags: list[int] = []
        self._tokens: dict[str, Received] = {}
        self._activity = asyncio.Event()
        self._is_cancelled = False
        self._requests: list[Received] = []
        self._marker_tag = 0
        self._reply: _Snapshot | None = None

    @property
    def current(self) -> _Snapshot:
        """The reply, or else the current snapshot among the records that have arrived."""
        if self._reply is not None and not self.is_active:
            return self._reply
        return self._winner()[0] if self._snapshots else _Snapshot()

    @property
    def is_active(self) -> bool:
        """Whether `open` has read all records."""
        return self._marker_tag > 0

    def _winner(self) -> tuple[_Snapshot, Received]:
        return max(self._snapshots, key=lambda pair: pair[0].version)  # the first of several maximums

    async def open(self) -> None:
        """Become the active consumer and read all records, unless an acceptable reply arrives first."""
        consuming = self._channel.consume(
            METADATA, prefetch=MAX_RECORDS, on_delivery=self._handle_delivery, cancelled=self._handle_cancel
        )
        await await_reply(consuming, self._timeout)

        if not await wait_for_event(self._activity, ACTIVATION_SECONDS):
            await await_reply(self._channel.consume_replies(), self._timeout)
            # If another consumer receives this marker, it leaves a record itself
            await self._publish(b"", wants_reply=True)

        await self._wait_for_turn()
        if self._reply is not None:
            return

        # A redelivery means that another consumer was active in between, and may have written after the marker
        while (marker := await self._round_trip(b"")).redelivered:
            pass
        self._marker_tag = marker.tag

    async def _wait_for_turn(self) -> None:
        """Wait for a delivery or an acceptable reply. A new marker shows that only other consumers are slow."""
        for markers_left in reversed(range(MAX_MARKERS)):
            try:
                await self._wait_until(lambda: bool(self._tags) or self._reply is not None)
                return
            except TimeoutError:
                if not markers_left:
                    raise
            await self._publish(b"", wants_reply=True)

    async def append(self, entries: Mapping[str, MetadataEntry]) -> bool:
        """Write the next version. Return False if the late write of another process was first."""
        snapshot = _Snapshot(self.current.version + 1, entries, time.time())
        record = await self._round_trip(snapshot.encode())
        if record.redelivered:
            raise ConnectionLost(f"queue '{METADATA}' has changed its active consumer during a write")
        return next(first for other, first in self._snapshots if other.version >= snapshot.version) is record

    async def compact(self) -> None:
        """Answer the waiting readers, and remove all records but the current snapshot, or else the last marker."""
        current = self.current
        has_rival = sum(snapshot.version == current.version for snapshot, _ in self._snapshots) > 1
        if has_rival or (self._snapshots and abs(time.time() - current.written_at) > REWRITE_SECONDS):
            await self.append(current.entries)

        await self._answer_requests()
        kept = self._winner()[1].tag if self._snapshots else self._tags[-1]
        await self._channel.ack([tag for tag in self._tags if tag != kept])

    async def _answer_requests(self) -> None:
        """Reply to the markers before which all records have arrived. Without a reply, a reader waits for its turn."""
        addresses = [
            request.properties.reply_to
            for request in self._requests
            if request.properties and (request.tag < self._marker_tag or not request.redelivered)
        ]
        if addresses:
            body = self.current.encode()
            replies = [Outgoing(DEFAULT_EXCHANGE, str(address), JSON, header_table(()), body) for address in addresses]
            await self._channel.publish(replies, deadline=time.monotonic() + self._timeout)

    async def _round_trip(self, body: bytes) -> Received:
        token = await self._publish(body)
        await self._wait_until(lambda: token in self._tokens)
        return self._tokens[token]

    async def _publish(self, body: bytes, *, wants_reply: bool = False) -> str:
        token = uuid.uuid4().hex
        properties = Properties.of({"message-id": token, "reply-to": DIRECT_REPLY_TO}) if wants_reply else None
        if await _publish(self._channel, _record(token, body, properties), self._timeout) is PublishResult.RETURNED:
            raise ConnectionLost(f"queue '{METADATA}' was deleted")
        return token

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(self._timeout):
            while not condition():
                if self._is_cancelled:
                    raise ConnectionLost(f"queue '{METADATA}': {self._channel.lost or 'it was deleted'}")
                self._activity.clear()
                await self._activity.wait()

    def _handle_delivery(self, received: Received) -> None:
        self._activity.set()
        if received.routing_key.startswith(DIRECT_REPLY_TO):
            if (reply := _Snapshot.decode(received.body)) is not None and self._accepts_reply(reply):
                self._reply = reply
            return

        self._tags.append(received.tag)
        self._tokens[str(received.headers.get(TOKEN_HEADER))] = received
        if received.body and (snapshot := _Snapshot.decode(received.body)) is not None:
            self._snapshots.append((snapshot, received))
        elif received.properties and (received.properties.reply_to or "").startswith(DIRECT_REPLY_TO):
            self._requests.append(received)

    def _handle_cancel(self) -> None:
        self._is_cancelled = True
        self._activity.set()


def _record(token: str, body: bytes, properties: Properties | None = None) -> Outgoing:
    """Return a record for the queue. It is a marker if `body` is empty."""
    return Outgoing(DEFAULT_EXCHANGE, METADATA, JSON, header_table([(TOKEN_HEADER, token)]), body, properties)


async def _publish(channel: Channel, record: Outgoing, seconds: float) -> PublishResult:
    """Publish a record. The result is CONFIRMED, or RETURNED if there is no queue."""
    (result,) = await channel.publish([record], deadline=time.monotonic() + seconds)
    return await _check_result(channel, result)


async def _check_result(channel: Channel, result: PublishResult) -> PublishResult:
    if result not in (PublishResult.CONFIRMED, PublishResult.RETURNED):
        reason = "a memory or disk alarm blocks publishing" if await channel.is_blocked() else result.value
        raise ConnectionLost(f"queue '{METADATA}' did not confirm a record: {channel.lost or reason}")
    return result


class RabbitmqMetadata:
    """See `reliamq.spi.Metadata`. It keeps one connection, which the first call opens."""

    def __init__(self, settings: RabbitmqSettings) -> None:
        heartbeat = min(settings.heartbeat_seconds, MAX_HEARTBEAT_SECONDS)
        self._settings = settings.model_copy(
            update={"heartbeat_seconds": heartbeat, "credential_source": settings.credential_source}
        )
        self._connection: Connection | None = None
        self._address = settings.servers, settings.virtual_host

    async def read(self) -> Mapping[str, MetadataEntry]:
        async def entries_of(session: _Session) -> Mapping[str, MetadataEntry]:
            return dict(session.current.entries)

        async with self._connected("reading the metadata") as connection:
            return await self._run(connection, entries_of, lambda _: True) or {}

    async def write(self, name: str, value: bytes, *, revision: int) -> bool:
        may_be_first = False

        def is_outdated(snapshot: _Snapshot) -> bool:
            return _revision_of(snapshot, name) != revision

        async def store(session: _Session) -> bool | None:
            while not is_outdated(session.current):
                current = session.current
                if not current.version and not may_be_first:
                    return None
                if await session.append({**current.entries, name: MetadataEntry(value, current.version + 1)}):
                    return True
            return False

        async with self._connected("writing the metadata") as connection:
            is_stored = await self._run(connection, store, is_outdated)
            if is_stored is None and not revision:
                if self._address in _missing_queues:
                    async with open_topology(connection, self._settings) as topology:
                        await topology.declare_journal(METADATA)
                await wait_for_other_nodes(connection)  # a node that does not know the queue would report no entries

                may_be_first = True
                is_stored = await self._run(connection, store, is_outdated)
            return bool(is_stored)

    async def delete(self, name: str) -> None:
        async def remove(session: _Session) -> None:
            while name in (entries := session.current.entries):
                await session.append({other: entry for other, entry in entries.items() if other != name})

        async with self._connected("deleting from the metadata") as connection:
            await self._run(connection, remove, lambda snapshot: name not in snapshot.entries)

    async def _run[T](
        self, connection: Connection, operation: Callable[[_Session], Awaitable[T]], accepts_reply: ReplyFilter
    ) -> T | None:
        """Run an operation as the active consumer, or on a reply. Return None if the queue does not exist."""
        async with temporary_channel(connection, self._settings, confirms=True) as channel:
            # The broker logs an error for each attempt to consume a missing queue, but not for an unroutable message
            if self._address in _missing_queues:
                result = await publish_when_running(channel, _record("", b""), self._settings.request_timeout_seconds)
                if await _check_result(channel, result) is PublishResult.RETURNED:
                    return None

            session = _Session(channel, self._settings, accepts_reply)
            try:
                await session.open()
            except ChannelNotFoundEntity as error:
                if NO_QUEUE not in str(error):
                    raise
                _missing_queues.add(self._address)
                return None

            _missing_queues.discard(self._address)
            outcome = await operation(session)
            if session.is_active:
                await session.compact()
            return outcome

    @asynccontextmanager
    async def _connected(self, operation: str) -> AsyncIterator[Connection]:
        with translate_errors(self._settings, operation, at_startup=True):
            if self._connection is None or not self._connection.is_opened:
                await self.aclose()
                self._connection = await connect(self._settings, "metadata")

            try:
                yield self._connection
            except BaseException as error:
                # Not the whole timeout, in which a node without a quorum answers the first of two pipelined requests
                is_answering = self._connection.has_answered_within(self._settings.request_timeout_seconds / 2)
                if is_answering and not isinstance(error, ConnectionLost):
                    raise  # the broker is only slow, and will close the channel

                if isinstance(error, TimeoutError | ConnectionLost):
                    avoid_node(self._connection)
                await self.aclose()  # a consumer that could not be closed would block other processes
                raise

    async def aclose(self) -> None:
        """Close the connection."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            await close(connection)


def _revision_of(snapshot: _Snapshot, name: str) -> int:
    return snapshot.entries[name].revision if name in snapshot.entries else 0


@asynccontextmanager
async def open_metadata(settings: RabbitmqSettings) -> AsyncIterator[RabbitmqMetadata]:
    """Open the metadata for the `with` block."""
    metadata = RabbitmqMetadata(settings)
    try:
        yield metadata
    finally:
        await metadata.aclose()
