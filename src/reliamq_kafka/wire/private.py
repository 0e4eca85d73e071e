"""All uses of aiokafka's private API, so that an upgrade of aiokafka can be checked in one place.

`tests/backends/kafka/test_private.py` lists each private name, and fails if aiokafka no longer has it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple, Self, SupportsIndex

import aiokafka.client
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.client import AIOKafkaClient, ConnectionGroup
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection, ScramAuthenticator
from aiokafka.consumer import fetcher, group_coordinator
from aiokafka.consumer.group_coordinator import GroupCoordinator
from aiokafka.errors import CommitFailedError, CorruptRecordException, UnknownTopicOrPartitionError
from aiokafka.producer.message_accumulator import BatchBuilder
from aiokafka.protocol.commit import OffsetCommitRequest
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import LeaveGroupRequest
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.record.default_records import _DefaultRecordBatchPy
from aiokafka.record.memory_records import _MemoryRecordsPy
from aiokafka.record.util import decode_varint

from reliamq_kafka.wire.records import Headers, Record

__all__ = [
    "Batch",
    "CoordinatorReconnected",
    "FetchedPartition",
    "RecordDeserializer",
    "allow_invalid_header_names",
    "batches_in",
    "check_fetching",
    "client_of",
    "close_connections",
    "close_with_connections",
    "commit_only_on",
    "connect_to_coordinator",
    "coordinator_connection",
    "extend_offset_retention",
    "force_close",
    "generation_of",
    "intercept_bootstrap",
    "intercept_connecting",
    "intercept_metadata_updates",
    "is_closed",
    "known_positions",
    "leave_group",
    "log_abandoned_commits",
    "observe_heartbeats",
    "observe_offset_resets",
    "reset_closed",
    "scram_steps",
    "screen_fetches",
    "send_request",
    "set_fetch_max_wait",
    "subscribe",
    "transport_of",
    "use_random_epoch",
    "wrap_sequence_numbers",
]

logger = logging.getLogger("reliamq.kafka")

# --- connections ------------------------------------------------------------------------------------------------------


def client_of(owner: AIOKafkaConsumer | AIOKafkaAdminClient) -> AIOKafkaClient:
    """Return the client that holds the connections of a consumer or an admin client."""
    return owner._client


def transport_of(connection: AIOKafkaConnection) -> asyncio.WriteTransport | None:
    """Return the transport of a connection, or None if it is not open."""
    return None if connection._writer is None else connection._writer.transport


async def send_request(admin: AIOKafkaAdminClient, request: Any, broker: int | None = None) -> Any:
    """Send a request for which the admin client has no method, to the given broker or to any."""
    return await admin._send_request(request, broker)


async def close_with_connections(closing: Awaitable[None], client: AIOKafkaClient) -> None:
    """Await `closing`, which closes a consumer or an admin client, and then close any remaining connections."""
    try:
        await closing
    finally:  # some were opened meanwhile, or the event loop is shutting down and cancelled the close
        if client._sync_task is not None:
            client._sync_task.cancel()
        for connection in client._conns.values():
            connection.close()


_UPDATE_WITHOUT_CREATING = FunctionType(
    AIOKafkaClient._metadata_update.__code__,
    {**vars(aiokafka.client), "MetadataRequest": partial(MetadataRequest, allow_auto_topic_creation=False)},
)
"""aiokafka's own metadata update, with automatic topic creation disabled."""


def intercept_metadata_updates(
    client: AIOKafkaClient, update: Callable[[ClusterMetadata, Collection[str] | None], Awaitable[bool]]
) -> None:
    """Replace a client's metadata requests by `update`, as soon as the client knows a broker.

    `update` gets the metadata to update and the topics of interest, and returns whether it succeeded. It must not
    allow automatic topic creation.
    """
    # A broker with `auto.create.topics.enable` would recreate a deleted topic, by default with one replica. Messages
    # would then be acknowledged although they are not replicated.
    ask_bootstrap_server = MethodType(_UPDATE_WITHOUT_CREATING, client)

    async def update_metadata(cluster: ClusterMetadata, topics: Collection[str] | None) -> bool:
        return await (update if client.cluster.brokers() else ask_bootstrap_server)(cluster, topics)

    client._metadata_update = update_metadata


def intercept_connecting(
    client: AIOKafkaClient,
    connect: Callable[[int, Callable[[], Awaitable[object]]], Awaitable[object]],
    create_connection: Callable[..., Awaitable[object]],
) -> None:
    """Make a client open its connections independently of each other, and through `connect`.

    `connect` gets the broker's id and a function that connects. Both return the connection, or None after a failure.
    `create_connection` replaces `create_conn`, and has its signature.
    """
    get_connection = FunctionType(
        AIOKafkaClient._get_conn.__code__, {**vars(aiokafka.client), "create_conn": create_connection}
    )
    locks = defaultdict[tuple[int, int], asyncio.Lock](asyncio.Lock)

    async def open_connection(broker: int, group: int) -> object:
        # With the client's single lock, an attempt to reach a silent broker would hold up those to all other brokers.
        # The client reads this attribute before it first awaits anything.
        client._get_conn_lock_value = locks[broker, group]
        return await get_connection(client, broker, group=group, no_hint=False)

    async def get_or_open(broker: int, *, group: int = ConnectionGroup.DEFAULT) -> object:
        connection = client._conns.get((broker, group))
        if connection is not None and connection.connected():
            return connection
        return await connect(broker, partial(open_connection, broker, group))

    client._get_conn = get_or_open


def intercept_bootstrap(client: AIOKafkaClient, connect: Callable[..., Awaitable[object]]) -> None:
    """Make a client connect to its bootstrap servers with `connect`, which has the signature of `create_conn`."""
    bootstrap = FunctionType(AIOKafkaClient.bootstrap.__code__, {**vars(aiokafka.client), "create_conn": connect})
    client.bootstrap = MethodType(bootstrap, client)


def close_connections(client: AIOKafkaClient, *, keep: Collection[int]) -> None:
    """Close a client's connections to all brokers but these. Their outstanding requests raise KafkaConnectionError."""
    for (broker, _), connection in client._conns.items():
        if broker not in keep:
            connection.close()


def scram_steps(mechanism: str, user: str, password: str) -> Callable[[bytes | None], Awaitable[bytes | None]]:
    """Return a function that computes the client's next SCRAM message, or None when the exchange is complete.

    It gets the server's last message, or None at the start. It raises ValueError or KeyError if that message is wrong.
    """
    authenticator = ScramAuthenticator(
        loop=asyncio.get_running_loop(),
        sasl_mechanism=mechanism,
        sasl_plain_username=user,
        sasl_plain_password=password,
    )

    async def next_message(reply: bytes | None) -> bytes | None:
        step = await authenticator.step(reply)
        return None if step is None else bytes(step[0])

    return next_message


# --- producers --------------------------------------------------------------------------------------------------------


class Batch(BatchBuilder):  # type: ignore[misc]  # the client has no types
    """A record batch for aiokafka's producer."""

    _relative_offset: int

    def put(self, timestamp: int, key: bytes | None, value: bytes | None, headers: Headers) -> bool:
        """Append a record, and return whether it fits. `timestamp` is in Unix milliseconds, or -1 for none."""
        # Twice as fast as aiokafka's `append`, which checks for serializers.
        relative_offset = self._relative_offset
        if self._builder.append(relative_offset, timestamp, key, value, headers) is None:
            return False
        self._relative_offset = relative_offset + 1
        return True


class _SequenceNumbers(defaultdict[TopicPartition, int]):
    def __setitem__(self, part: TopicPartition, number: int) -> None:
        super().__setitem__(part, number % 2**31)


def wrap_sequence_numbers(producer: AIOKafkaProducer) -> None:
    """Make a producer's sequence numbers wrap to 0 after 2**31 - 1, as in Kafka's DefaultRecordBatch."""
    # aiokafka would continue with negative numbers, which brokers reject as invalid.
    producer._txn_manager._sequence_numbers = _SequenceNumbers(int)


PRODUCER_EPOCHS = 2**15 - 1


def use_random_epoch(producer: AIOKafkaProducer) -> None:
    """Make a producer that has not started yet use a random epoch instead of 0.

    A restored or wiped cluster assigns producer ids that running producers still use. With equal epochs it would take
    one producer's batch for a duplicate of the other's, and confirm it without storing it. With different epochs it
    refuses the batch, and the producer is replaced. Idempotent producers may raise their own epoch (KIP-360).
    """
    manager = producer._txn_manager
    set_identity = manager.set_pid_and_epoch
    manager.set_pid_and_epoch = lambda producer_id, _: set_identity(producer_id, secrets.randbelow(PRODUCER_EPOCHS))


def is_closed(producer: AIOKafkaProducer) -> bool:
    """Return whether a producer is stopping or has stopped."""
    return bool(producer._closed)


async def force_close(producer: AIOKafkaProducer) -> None:
    """Close a producer without flushing it. Its batches may still be stored."""
    # The producer's own `stop` waits until all batches are stored. Cancelling it would leave the connections open, and
    # the batches would be written once the replicas are back.
    producer._closed = True
    try:
        await producer._sender.close()
    finally:
        await producer.client.close()


# --- consumers --------------------------------------------------------------------------------------------------------


RECONNECT_SECONDS = 0.1


def reset_closed(consumer: AIOKafkaConsumer) -> None:
    """Allow a consumer to be stopped again, after a `stop` that arrived while it was starting."""
    consumer._closed = False


async def subscribe(consumer: AIOKafkaConsumer, topic: str, listener: aiokafka.ConsumerRebalanceListener) -> None:
    """Subscribe a started consumer to a topic, and wait for its assignment. Raises aiokafka's exceptions."""
    await consumer._client._wait_on_metadata(topic)  # raises authorization errors

    # Await nothing between these two calls: aiokafka reports errors only to tasks already waiting for the assignment.
    consumer.subscribe([topic], listener=listener)
    await consumer._subscription.wait_for_assignment()
    _fail_commits_to_deleted_topic(consumer)


async def leave_group(consumer: AIOKafkaConsumer) -> None:
    """Send a LeaveGroup request, unless the consumer is a static member. Raises `KafkaError`."""
    # The consumer's own `stop` sends it only after a running rebalance has finished, which may take too long.
    coordinator = consumer._coordinator
    if coordinator is None or coordinator.coordinator_id is None or coordinator._group_instance_id is not None:
        return
    if coordinator.member_id:
        request = LeaveGroupRequest(coordinator.group_id, coordinator.member_id)
        await consumer._client.send(coordinator.coordinator_id, request)
        coordinator.generation = -1  # so that `stop` does not send it again


def generation_of(consumer: AIOKafkaConsumer) -> int:
    """Return the generation of the consumer's group, which each rebalance increments."""
    return int(consumer._coordinator.generation)


class _LongRetentionCommit(OffsetCommitRequest):  # type: ignore[misc]  # the client has no types
    DEFAULT_RETENTION_TIME = 10 * 365 * 86_400_000  # milliseconds


_COMMIT = FunctionType(
    GroupCoordinator._do_commit_offsets.__code__,
    {**vars(group_coordinator), "OffsetCommitRequest": _LongRetentionCommit},
)
"""aiokafka's own offset commit, with the request class replaced."""


def extend_offset_retention(consumer: AIOKafkaConsumer) -> None:
    """Make the broker retain a started consumer's committed offsets for ten years."""
    # By default, the offsets of a group expire after it has been empty for a week. The group would then start over, and
    # repeat effects whose processed ids have been cleaned up by then.
    if isinstance(consumer._coordinator, GroupCoordinator):
        consumer._coordinator._do_commit_offsets = MethodType(_COMMIT, consumer._coordinator)


_running_commits = set[asyncio.Task[None]]()  # the event loop keeps only weak references to tasks


async def _shield_commit(commit: Awaitable[None]) -> None:
    """Like `asyncio.shield`, but an error that comes after the caller was cancelled is logged."""
    task = asyncio.ensure_future(commit)
    _running_commits.add(task)
    task.add_done_callback(_running_commits.discard)

    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        task.add_done_callback(_log_abandoned_commit)
        raise

    task.result()


def _log_abandoned_commit(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.debug("a commit failed after its caller had stopped waiting: %r", error)


_COMMIT_WITH_RETRIES = FunctionType(
    GroupCoordinator.commit_offsets.__code__,
    {**vars(group_coordinator), "asyncio": SimpleNamespace(**{**vars(asyncio), "shield": _shield_commit})},
)
"""The client's retry loop around a commit, with `asyncio.shield` replaced."""


def log_abandoned_commits(consumer: AIOKafkaConsumer) -> None:
    """Keep the error of a started consumer's cancelled commit away from the event loop's exception handler."""
    # The client sends the request in a shielded task, and never retrieves its exception once the caller has timed out.
    # The caller already treats such a commit as in doubt.
    if isinstance(consumer._coordinator, GroupCoordinator):
        consumer._coordinator.commit_offsets = MethodType(_COMMIT_WITH_RETRIES, consumer._coordinator)


def _fail_commits_to_deleted_topic(consumer: AIOKafkaConsumer) -> None:
    """Make a consumer's commits fail if its topic was deleted."""
    # aiokafka would retry the commit until a topic of that name is created again. The group would then skip the first
    # messages of the new topic.
    coordinator = consumer._coordinator
    commit = coordinator._do_commit_offsets

    async def commit_once(*arguments: object) -> None:
        try:
            await commit(*arguments)
        except UnknownTopicOrPartitionError as error:
            coordinator.request_rejoin()
            raise CommitFailedError(f"the topic no longer exists: {error!r}") from error

    coordinator._do_commit_offsets = commit_once


class CoordinatorReconnected(Exception):
    """A commit was not sent, because the connection to the group coordinator is not the expected one."""


def coordinator_connection(consumer: AIOKafkaConsumer) -> object | None:
    """Return a consumer's open connection to its group coordinator, for comparison by identity."""
    key = consumer._coordinator.coordinator_id, ConnectionGroup.COORDINATION
    connection = consumer._client._conns.get(key)
    return connection if connection is not None and connection.connected() else None


async def connect_to_coordinator(consumer: AIOKafkaConsumer) -> None:
    """Return when a consumer is connected to its group coordinator. The caller must limit the time."""
    coordinator = consumer._coordinator
    while coordinator_connection(consumer) is None:
        await coordinator.ensure_coordinator_known()
        if not await consumer._client.ready(coordinator.coordinator_id, group=ConnectionGroup.COORDINATION):
            coordinator.coordinator_dead()
            await asyncio.sleep(RECONNECT_SECONDS)


def commit_only_on(consumer: AIOKafkaConsumer, expected: Callable[[], object]) -> None:
    """Make a consumer's commits raise CoordinatorReconnected unless they go out on the `expected()` connection."""
    # The client would reconnect and repeat the commit, and so overwrite the offsets of a restored cluster.
    coordinator = consumer._coordinator
    commit = coordinator._do_commit_offsets

    async def commit_if_connected(*arguments: object) -> None:
        connection = coordinator_connection(consumer)
        if connection is None or connection is not expected():
            raise CoordinatorReconnected
        await commit(*arguments)

    coordinator._do_commit_offsets = commit_if_connected


class FetchedPartition(NamedTuple):
    """One partition's part of a fetch response. `data` has the undecoded record batches."""

    number: int
    error_code: int
    data: bytes


def screen_fetches(
    consumer: AIOKafkaConsumer, screen: Callable[[int, object, Sequence[FetchedPartition]], Awaitable[Collection[int]]]
) -> None:
    """Pass each fetch response of a consumer of one topic to `screen` before the consumer sees it.

    `screen` gets the broker's id, the connection and the response, and returns the partitions to remove from the
    response. The consumer fetches them again.
    """
    client = consumer._client
    send = client.send

    async def send_and_screen(broker: int, request: Any, **options: Any) -> Any:
        response = await send(broker, request, **options)
        if isinstance(request, FetchRequest):
            connection = client._conns.get((broker, ConnectionGroup.DEFAULT)) or object()
            for _, partitions in response.topics:
                fetched = [FetchedPartition(part[0], part[1], part[-1] or b"") for part in partitions]
                if withheld := await screen(broker, connection, fetched):
                    partitions[:] = [part for part in partitions if part[0] not in withheld]
        return response

    client.send = send_and_screen


def observe_heartbeats(consumer: AIOKafkaConsumer, on_heartbeat: Callable[[float], None]) -> None:
    """Call `on_heartbeat` after each successful heartbeat, with the monotonic time at which it was sent."""
    # aiokafka does not report unanswered heartbeats.
    coordinator = consumer._coordinator
    send_heartbeat = coordinator._do_heartbeat

    async def send_and_report() -> bool:
        sent_at = time.monotonic()
        succeeded = bool(await send_heartbeat())
        if succeeded:
            on_heartbeat(sent_at)
        return succeeded

    coordinator._do_heartbeat = send_and_report


def observe_offset_resets(consumer: AIOKafkaConsumer, on_reset: Callable[[int, int], None]) -> None:
    """Call `on_reset` with the partition and the new offset when a started consumer resets to the log start offset."""
    # A consumer does so when its position is out of range. A gap in the offsets does not reveal a reset, because
    # transactions and compaction also leave gaps.
    update_positions = consumer._fetcher._update_fetch_positions

    async def update_and_report(assignment: Any, broker: int, parts: list[TopicPartition]) -> bool:
        resetting = [part for part in parts if assignment.state_value(part).awaiting_reset]
        needs_wakeup = bool(await update_positions(assignment, broker, parts))
        for part in resetting:
            if (state := assignment.state_value(part)).has_valid_position:
                on_reset(part.partition, state.position)
        return needs_wakeup

    consumer._fetcher._update_fetch_positions = update_and_report


def check_fetching(consumer: AIOKafkaConsumer) -> None:
    """Raise the unexpected exception that ended the consumer's fetch task, if there is one."""
    # aiokafka does not report it: the consumer would stay in its group and never receive another record.
    fetching = consumer._fetcher.error_future
    if fetching.done() and not fetching.cancelled():
        fetching.result()


def set_fetch_max_wait(consumer: AIOKafkaConsumer, seconds: float) -> None:
    """Set `fetch.max.wait.ms` for the next fetches of a started consumer."""
    consumer._fetcher._fetch_max_wait_ms = int(seconds * 1000)


def known_positions(consumer: AIOKafkaConsumer, parts: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """Return the consumer's position in each of these partitions where it already has one."""
    subscription = consumer._subscription.subscription
    if subscription is None or subscription.assignment is None:
        return {}
    known = subscription.assignment.all_consumed_offsets()
    return {part: known[part].offset for part in parts if part in known}


# --- records whose header names are not UTF-8 -------------------------------------------------------------------------

FIRST_FORMAT_WITH_HEADERS = 2
MAGIC_POSITION = 16
"""The position of the magic byte, which holds the format version, in a record batch."""


def allow_invalid_header_names(consumer: AIOKafkaConsumer) -> None:
    """Let a started consumer read records with header names that are not valid UTF-8."""
    # The protocol requires UTF-8, but brokers do not check it, and clients in C or Go can write any bytes. aiokafka
    # raises an error each time it reaches such a record. The rest of the batch is therefore read with aiokafka's slower
    # pure-Python classes, whose decoding can be overridden.
    consumer._fetcher._proc_fetch_request = MethodType(_FETCH, consumer._fetcher)


def batches_in(data: bytes) -> Iterator[Any]:
    """Yield the record batches in fetched data. They tolerate header names that are not valid UTF-8."""
    batches = _Batches(data)
    while batches.has_next():
        yield batches.next_batch()


class _Batches(_MemoryRecordsPy):  # type: ignore[misc]  # the client has no types
    def next_batch(self) -> Any:
        raw = self._next_slice
        batch = super().next_batch()
        return batch if raw is None or raw[MAGIC_POSITION] < FIRST_FORMAT_WITH_HEADERS else _ReadableBatch(batch, raw)


class _ReadableBatch:
    """Wraps a record batch, and falls back to lenient decoding at a header name that is not valid UTF-8."""

    def __init__(self, batch: Any, raw: memoryview) -> None:
        self._batch = batch
        self._raw = raw

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def __next__(self) -> Any:
        return next(self._batch)

    def __iter__(self) -> Iterator[Any]:
        read = 0
        try:
            for record in self._batch:
                read += 1
                yield record
        except (UnicodeDecodeError, CorruptRecordException) as error:
            if not isinstance(error, UnicodeDecodeError) and not isinstance(error.__cause__, UnicodeDecodeError):
                raise
            yield from _LenientBatch(self._raw).after(read)


class _LenientBatch(_DefaultRecordBatchPy):  # type: ignore[misc]  # the client has no types
    _pos: int

    def after(self, count: int) -> Self:
        """Skip the first `count` records, and return this batch."""
        self._maybe_uncompress()

        # Skip by the length prefixes, because decoding the records could take seconds.
        for _ in range(count):
            length, start = decode_varint(self._buffer, self._pos)
            self._pos = start + length
        self._next_record_index = count
        return self

    def _maybe_uncompress(self) -> None:
        super()._maybe_uncompress()
        self._buffer: bytearray = _LenientBytes(self._buffer)


class _LenientBytes(bytearray):
    """Bytes that always decode: invalid sequences become backslash escapes."""

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        found = super().__getitem__(index)
        return _LenientBytes(found) if isinstance(found, bytearray) else found

    def decode(self, encoding: str = "utf-8", errors: str = "") -> str:
        return super().decode(encoding, "backslashreplace")


# --- compressed batches -----------------------------------------------------------------------------------------------

MAX_DECOMPRESSED_BYTES = 16 * 1024 * 1024
"""After this many decompressed bytes of one partition, the rest of a fetch response is left for the next fetch."""


class _BoundedBatches(_Batches):
    """Ends early if compressed batches expand too much. A fetch limits only the compressed size."""

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self.decompressed_bytes = 0

    def has_next(self) -> bool:
        return self.decompressed_bytes < MAX_DECOMPRESSED_BYTES and bool(super().has_next())

    def next_batch(self) -> Any:
        batch = super().next_batch()
        return _MeasuredBatch(batch, self) if isinstance(batch, _ReadableBatch) and batch.compression_type else batch


class _MeasuredBatch:
    """Wraps a compressed batch, and adds the size of its values to `owner` while they are read."""

    def __init__(self, batch: _ReadableBatch, owner: _BoundedBatches) -> None:
        self._batch = batch
        self.owner = owner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def __next__(self) -> Any:
        return next(self._batch)

    def __iter__(self) -> Iterator[Any]:
        for record in self._batch:
            self.owner.decompressed_bytes += len(record.value or b"")
            yield record


# --- deserializing whole records --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecordDeserializer:
    """A `value_deserializer` that makes a consumer return the result of `read` instead of a `ConsumerRecord`.

    Building a `ConsumerRecord` costs as much as reading the record. It also keeps the headers alive until the whole
    fetch is unpacked, which burdens the garbage collector.
    """

    read: Callable[[TopicPartition, Record], object]


class _Records(fetcher.PartitionRecords):  # type: ignore[misc]  # the client has no types
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if isinstance(self._value_deserializer, RecordDeserializer):
            self._consumer_record = self._value_deserializer.read


_FETCH = FunctionType(
    fetcher.Fetcher._proc_fetch_request.__code__,
    {**vars(fetcher), "MemoryRecords": _BoundedBatches, "PartitionRecords": _Records},
)
"""aiokafka's own handling of a fetch response, with two classes replaced."""
