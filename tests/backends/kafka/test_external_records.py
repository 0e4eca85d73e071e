"""Records of external producers: aborted transactions, and header names that are not valid UTF-8."""

from __future__ import annotations

import struct
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.codec import gzip_encode
from aiokafka.consumer import fetcher
from aiokafka.producer.message_accumulator import BatchBuilder
from aiokafka.record import memory_records
from aiokafka.record.default_records import _DefaultRecordBatchPy
from aiokafka.record.memory_records import _MemoryRecordsPy
from aiokafka.record.util import calc_crc32c

from reliamq import Delivery, Reliamq
from reliamq_kafka.catalog.dead_letters import open_dead_letters
from reliamq_kafka.consuming.membership import MAX_POLL_RECORDS, Membership
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import group_id, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.private.fetching import known_positions
from reliamq_kafka.wire.records import headers_of
from tests.backends.kafka.conftest import message
from tests.support.broker_app import Broker, Order, make_app, publish, running_worker
from tests.support.servers.kafka import KafkaCluster
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def topic() -> str:
    return f"external-{uuid.uuid4()}"


def collect_orders(app: Reliamq, topic: str) -> list[int]:
    """Register a handler, and return the list to which it appends the order numbers."""
    orders = app.topic(topic, Order, key=lambda order: order.account)
    handled: list[int] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        handled.append(order.number)

    return handled


# --- transactions -----------------------------------------------------------------------------------------------------


def order_record(topic: str, number: int, partition: int = 0) -> dict[str, object]:
    """Return the producer arguments for an order in reliamq's format."""
    sent = message(topic, Order(number=number, account="account 0").model_dump_json(), "account 0")
    return {"value": sent.body, "key": sent.key, "headers": headers_of(sent), "partition": partition}


def servers_of(broker: Broker) -> list[str]:
    return list(read_settings(broker.url, {}).servers)


async def write_orders(broker: Broker, topic: str, *numbers: int, partition: int = 0) -> None:
    async with AIOKafkaProducer(bootstrap_servers=servers_of(broker), acks="all") as producer:
        for number in numbers:
            await producer.send_and_wait(topic, **order_record(topic, number, partition))


@asynccontextmanager
async def in_transaction(broker: Broker, topic: str, *numbers: int) -> AsyncIterator[AIOKafkaProducer]:
    """Write these orders in a transaction, and leave it open."""
    async with AIOKafkaProducer(bootstrap_servers=servers_of(broker), transactional_id=str(uuid.uuid4())) as producer:
        await producer.begin_transaction()
        for number in numbers:
            await producer.send_and_wait(topic, **order_record(topic, number))
        yield producer


async def abort(broker: Broker, topic: str, *numbers: int) -> None:
    async with in_transaction(broker, topic, *numbers) as producer:
        await producer.abort_transaction()


async def commit(broker: Broker, topic: str, *numbers: int) -> None:
    async with in_transaction(broker, topic, *numbers) as producer:
        await producer.commit_transaction()


async def test_records_of_an_aborted_transaction_are_never_handled(broker: Broker, tmp_path: Path, topic: str) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    handled = collect_orders(app, topic)

    async with app, running_worker(app):
        await publish(app, topic, range(1), accounts=1)
        await abort(broker, topic, 1, 2, 3)
        await commit(broker, topic, 4, 5)
        await abort(broker, topic, 6)
        await publish(app, topic, range(7, 8), accounts=1)
        await eventually(lambda: 7 in handled)

    assert handled == [0, 4, 5, 7]


@pytest.mark.full
async def test_an_open_transaction_blocks_later_records_and_keeps_their_order(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    handled = collect_orders(app, topic)

    async with app, running_worker(app):
        await publish(app, topic, range(1), accounts=1)
        await eventually(lambda: handled == [0])
        async with in_transaction(broker, topic, 1, 2) as producer:
            await publish(app, topic, range(3, 4), accounts=1)
            await anyio.sleep(1)
            assert handled == [0]
            await producer.commit_transaction()
        await eventually(lambda: 3 in handled)

    assert handled == [0, 1, 2, 3]


@pytest.mark.full
async def test_an_offset_beyond_an_open_transaction_is_not_reset(broker: Broker, tmp_path: Path, topic: str) -> None:
    """A group that is declared during a transaction is beyond the last stable offset. That is not a truncation."""
    app = make_app(broker, tmp_path, partitions=2)
    handled = collect_orders(app, topic)

    async with app:
        await app.declare()
        await write_orders(broker, topic, 0, 1)
        async with in_transaction(broker, topic, 2, 3) as producer:
            await commit_offset(broker, topic, 4)
            async with running_worker(app):
                await write_orders(broker, topic, 4)
                await write_orders(broker, topic, 5, partition=1)  # its arrival shows that the worker has joined
                await eventually(lambda: 5 in handled)
                await producer.abort_transaction()
                await eventually(lambda: 4 in handled)

    assert handled == [5, 4]


async def commit_offset(broker: Broker, topic: str, offset: int) -> None:
    async with open_consumer(read_settings(broker.url, {}), group_id(topic, "g")) as consumer:
        part = TopicPartition(topic, 0)
        consumer.assign([part])
        await consumer.commit({part: offset})


@pytest.mark.full
async def test_the_committed_offset_advances_past_trailing_transaction_markers(
    broker: Broker, tmp_path: Path, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    windows = []
    new_window = Membership._new_window

    def record_window(*arguments, **options):
        windows.append(new_window(*arguments, **options))
        return windows[-1]

    monkeypatch.setattr(Membership, "_new_window", record_window)
    app = make_app(broker, tmp_path, partitions=1)
    handled = collect_orders(app, topic)

    async with app, running_worker(app):
        await commit(broker, topic, 0)
        await abort(broker, topic, 1)
        await eventually(lambda: handled == [0])
        await write_orders(broker, topic, 2)
        await abort(broker, topic, 3)
        await eventually(lambda: handled == [0, 2])
        await eventually(lambda: any(window.position == 7 for window in windows))

    part = TopicPartition(topic, 0)
    async with open_consumer(read_settings(broker.url, {}), group_id(topic, "g")) as consumer:
        ends = await consumer.end_offsets([part])
        assert await consumer.committed(part) == ends[part] == 7


# --- headers ----------------------------------------------------------------------------------------------------------

NAME = b"name-of-a-header"
BROKEN = b"name-\xff\xfe-a-header"


class InvalidHeaderBatch(BatchBuilder):  # type: ignore[misc]  # the client has no types
    """A batch in which `NAME` is replaced by invalid UTF-8, as clients in C and Go allow."""

    compressed = False

    def _build(self) -> bytes:
        if self._buffer is None:
            raw = bytearray(super()._build().replace(NAME, BROKEN))
            if self.compressed:
                raw = raw[:RECORDS] + gzip_encode(raw[RECORDS:])
                struct.pack_into(">i", raw, LENGTH, len(raw) - LENGTH - 4)
                struct.pack_into(">h", raw, ATTRIBUTES, GZIP)
            struct.pack_into(">I", raw, CRC, calc_crc32c(bytes(raw[ATTRIBUTES:])))
            self._buffer = bytes(raw)
        return self._buffer  # type: ignore[no-any-return]


LENGTH = 8
CRC = 17
ATTRIBUTES = 21
RECORDS = 61
"""The byte offsets of these fields in a record batch, from the Kafka protocol guide."""
GZIP = 1
LARGE = 3 * 1024 * 1024


class CompressedBatch(InvalidHeaderBatch):
    compressed = True


async def write(
    broker: Broker,
    topic: str,
    batch: InvalidHeaderBatch,
    value: bytes,
    headers: Sequence[tuple[str, bytes | None]],
    partition: int = 0,
) -> None:
    """Append a record with an invalid header name to the batch, and send it."""
    batch.append(timestamp=None, key=b"a", value=value, headers=[*headers, (NAME.decode(), b"value")])
    async with AIOKafkaProducer(bootstrap_servers=servers_of(broker), acks="all", max_request_size=LARGE) as producer:
        await (await producer.send_batch(batch, topic, partition=partition))


@pytest.mark.parametrize("form", [InvalidHeaderBatch, *full(CompressedBatch)])
@pytest.mark.full
async def test_a_record_with_a_non_utf8_header_name_is_dead_lettered_and_blocks_nothing(
    broker: Broker, tmp_path: Path, topic: str, form: type[InvalidHeaderBatch]
) -> None:
    """C5 C11: the dead letter is unchanged, except that the header name is escaped."""
    app = make_app(broker, tmp_path, partitions=2)
    handled = collect_orders(app, topic)
    settings = read_settings(broker.url, broker.options)

    async with app:
        await app.declare()
        await publish(app, topic, range(100), accounts=20)
        await write(broker, topic, form(1 << 20, 0), b"\x80 no order", [("plain", b"text")])
        await publish(app, topic, range(100, 200), accounts=20)
        async with running_worker(app), open_dead_letters(settings) as dead_letters:
            await eventually(lambda: len(handled) >= 200)
            await publish(app, topic, range(200, 220), accounts=20)
            await eventually(lambda: len(handled) >= 220)
            found = await eventually(lambda: dead_letters.find(topic=topic))

    assert sorted(handled) == list(range(220))
    assert [(letter.message.key, letter.message.body) for letter in found] == [(b"a", b"\x80 no order")]
    assert found[0].message.headers == {"plain": "text", "name-\\xff\\xfe-a-header": "value"}


@pytest.mark.full
async def test_a_message_with_added_non_utf8_headers_is_handled_with_escaped_headers(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    app = make_app(broker, tmp_path, partitions=1)
    orders = app.topic(topic, Order)
    handled: list[tuple[int, dict[str, str]]] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        handled.append((order.number, dict(delivery.message.headers)))

    sent = message(topic, Order(number=7, account="a").model_dump_json())
    batch = InvalidHeaderBatch(1 << 20, 0)
    async with app:
        await app.declare()
        added = [("plain", b"text"), ("binary", b"\xff\x00"), ("empty", None)]
        await write(broker, topic, batch, sent.body, [*headers_of(sent), *added])
        async with running_worker(app):
            await eventually(lambda: bool(handled))

    escaped = {"plain": "text", "binary": "\\xff\x00", "empty": "", "name-\\xff\\xfe-a-header": "value"}
    assert handled == [(7, escaped)]


# --- several partitions -----------------------------------------------------------------------------------------------

PARTITIONS = 6


@pytest.fixture
async def wide_topic(settings: KafkaSettings, topic: str) -> str:
    """A topic with six partitions. In the cluster, each broker leads two."""
    async with open_admin(settings) as admin:
        await admin.create(
            NewTopic(topic, PARTITIONS, settings.replication_factor, topic_configs={"max.message.bytes": str(LARGE)})
        )
        await admin.wait_for_leaders(topic)
    return topic


@asynccontextmanager
async def reader_of(
    broker: Broker, topic: str, **options: object
) -> AsyncIterator[tuple[AIOKafkaConsumer, dict[TopicPartition, int]]]:
    """Yield a consumer, and its expected position in each partition."""
    positions = {TopicPartition(topic, number): 0 for number in range(PARTITIONS)}
    async with open_consumer(read_settings(broker.url, options), isolation_level="read_committed") as consumer:
        consumer.assign(list(positions))
        for part in positions:
            consumer.seek(part, 0)
        yield consumer, positions


async def read_more(
    consumer: AIOKafkaConsumer, positions: dict[TopicPartition, int], count: int
) -> dict[int, list[bytes]]:
    """Read at least `count` more values, and return them by partition."""
    values: dict[int, list[bytes]] = {}
    with anyio.fail_after(TIMEOUT_SECONDS):
        while sum(map(len, values.values())) < count:
            await anyio.lowlevel.checkpoint()  # the backend also yields between polls
            for part, records in (await consumer.getmany(timeout_ms=100, max_records=MAX_POLL_RECORDS)).items():
                for record in records:
                    assert record.offset == positions[part], "a record was skipped or repeated"
                    positions[part] += 1
                    values.setdefault(part.partition, []).append(record.value)
    return values


@pytest.fixture(params=["in C", "in Python"])
def record_parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use each of aiokafka's two parsers, which raise different errors for an invalid header name."""
    if request.param == "in Python":
        monkeypatch.setattr(memory_records, "DefaultRecordBatch", _DefaultRecordBatchPy)
        monkeypatch.setattr(fetcher, "MemoryRecords", _MemoryRecordsPy)


@pytest.mark.usefixtures("record_parser")
async def test_an_undecodable_batch_neither_blocks_nor_resumes_partitions(broker: Broker, wide_topic: str) -> None:
    for number in range(PARTITIONS):
        await write_orders(broker, wide_topic, number, partition=number)
        if number % 2:
            await write(broker, wide_topic, InvalidHeaderBatch(1 << 20, 0), b"invalid", [], partition=number)
        await write_orders(broker, wide_topic, number + 10, partition=number)

    async with reader_of(broker, wide_topic) as (consumer, positions):
        paused = TopicPartition(wide_topic, 1)
        consumer.pause(paused)
        values = await read_more(consumer, positions, 12)
        assert paused.partition not in values
        assert values[3][1] == b"invalid"
        await anyio.sleep(0.1)
        assert consumer._subscription.fetcher_idle_time >= 0.1, "the poll interval is no longer enforced"

        consumer.resume(paused)
        assert (await read_more(consumer, positions, 3))[1][1] == b"invalid"


async def test_known_positions_are_returned_while_another_partition_resets_its_offset(
    broker: Broker, wide_topic: str
) -> None:
    """Skipping an aborted transaction must not wait for a partition without a leader."""
    resetting = TopicPartition(wide_topic, 0)
    known = TopicPartition(wide_topic, 1)
    async with open_consumer(read_settings(broker.url, {})) as consumer:
        consumer.assign([resetting, known])
        consumer.seek(known, 7)
        assert known_positions(consumer, [resetting, known]) == {known: 7}


@pytest.mark.full
async def test_decoding_a_large_batch_does_not_block_the_event_loop(broker: Broker, wide_topic: str) -> None:
    """The event loop also sends the consumer's heartbeats."""
    many = CompressedBatch(LARGE, 0)
    many.append(timestamp=None, key=b"a", value=b"invalid", headers=[(NAME.decode(), b"")])  # forces the Python parser
    for _ in range(39_999):
        many.append(timestamp=None, key=b"a", value=b"text", headers=[])
    await write(broker, wide_topic, many, b"invalid", [])
    gaps: list[float] = []  # CPU seconds, which do not depend on the machine's load

    async def measure_gaps() -> None:
        while True:
            began = time.thread_time()
            await anyio.sleep(0.001)
            gaps.append(time.thread_time() - began)

    async with reader_of(broker, wide_topic) as (consumer, positions), anyio.create_task_group() as tasks:
        tasks.start_soon(measure_gaps)
        await read_more(consumer, positions, 40_001)
        await anyio.sleep(0.1)  # the last gap has ended
        tasks.cancel_scope.cancel()

    assert max(gaps) < sum(gaps) / 2


@pytest.mark.soak
async def test_undecodable_batches_are_read_after_their_leader_is_killed(
    breakable_kafka: KafkaCluster, broker: Broker, wide_topic: str
) -> None:
    for number in range(PARTITIONS):
        await write(broker, wide_topic, InvalidHeaderBatch(1 << 20, 0), b"invalid", [], partition=number)

    async with reader_of(broker, wide_topic) as (consumer, positions):
        breakable_kafka.brokers[0].kill()
        values = await read_more(consumer, positions, PARTITIONS)

    assert {number: len(bodies) for number, bodies in values.items()} == dict.fromkeys(range(PARTITIONS), 1)


@pytest.mark.full
async def test_a_frozen_leader_does_not_block_the_partitions_of_other_leaders(
    breakable_kafka: KafkaCluster, broker: Broker, wide_topic: str
) -> None:
    for number in range(PARTITIONS):
        await write(broker, wide_topic, InvalidHeaderBatch(1 << 20, 0), b"invalid", [], partition=number)

    async with reader_of(broker, wide_topic, request_timeout_seconds=300) as (consumer, positions):
        consumer.pause(*positions)
        await consumer.end_offsets(list(positions))  # now it is connected to every leader
        breakable_kafka.brokers[0].pause()
        consumer.resume(*positions)
        values = await read_more(consumer, positions, 4)

        breakable_kafka.brokers[0].resume()
        values |= await read_more(consumer, positions, PARTITIONS - len(values))

    assert {number: len(bodies) for number, bodies in values.items()} == dict.fromkeys(range(PARTITIONS), 1)
