"""Publishers compress record batches. Size limits still apply to messages before compression."""

from __future__ import annotations

import os
import time
from dataclasses import replace

import pytest
from aiokafka import TopicPartition

from reliamq.spi import Confirmation, Message, Outcome, RejectionReason
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.partition_queue import CODECS
from reliamq_kafka.wire.private.batches import batches_in
from tests.backends.kafka.conftest import create_topic, message
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]
LIMIT = 100_000


async def publish(settings: KafkaSettings, compression: str, messages: list[Message]) -> list[Outcome]:
    async with open_publisher(settings.model_copy(update={"compression": compression})) as publisher:
        return list(await publisher.send(messages, deadline=time.monotonic() + TIMEOUT_SECONDS))


async def only_log(admin: Admin, topic: str) -> Log:
    (log,) = [log for log in await admin.logs(topic) if log.end]
    return log


async def poll_all(settings: KafkaSettings, log: Log) -> list[list[bytes]]:
    """Return the values that each poll of the backend's own consumer returns."""
    polls: list[list[bytes]] = []
    part = TopicPartition(log.topic, log.partition)
    async with open_consumer(settings) as consumer:
        consumer.assign([part])
        while sum(map(len, polls)) < log.end:
            polls.append([record.value for record in (await consumer.getmany(timeout_ms=500)).get(part, ())])
    return polls


async def test_each_codec_compresses_and_keeps_the_size_limit(settings: KafkaSettings) -> None:
    topic = await create_topic(settings, **{"max.message.bytes": str(LIMIT + OVERHEAD_BYTES)})
    room = LIMIT - message(topic, "").size
    stored: list[Message] = []

    for compression in CODECS:
        incompressible = replace(message(topic, ""), body=os.urandom(room))
        fitting = [*(message(topic, f"{number} " * 500) for number in range(10)), incompressible]
        *accepted, refused = await publish(settings, compression, [*fitting, message(topic, "x" * (room + 1))])
        assert {type(outcome) for outcome in accepted} == {Confirmation}
        assert getattr(refused, "reason", None) is RejectionReason.TOO_LARGE
        stored += fitting

    async with open_admin(settings) as admin:
        log = await only_log(admin, topic)
        batches = batches_in(await admin.read_batches(log, 0, 10_000_000))
        assert {batch.compression_type for batch in batches} == set(CODECS.values())
        summaries, _ = await admin.peek(log, 0, 10_000_000)
    assert [dict(summary.headers)["ce_id"].decode() for summary in summaries] == [sent.id for sent in stored]
    assert [value for poll in await poll_all(settings, log) for value in poll] == [sent.body for sent in stored]


@pytest.mark.full
async def test_a_fetch_of_compressed_batches_is_unpacked_in_bounded_parts(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_kafka.wire.private.batches.MAX_DECOMPRESSED_BYTES", 1_000_000)
    messages = [message(topic, str(number) * 600_000) for number in range(7)]
    await publish(settings, "zstd", messages)

    async with open_admin(settings) as admin:
        polls = await poll_all(settings, await only_log(admin, topic))

    assert max(map(len, polls)) == 2
    assert [value for poll in polls for value in poll] == [sent.body for sent in messages]
