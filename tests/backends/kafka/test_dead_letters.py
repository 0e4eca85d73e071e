"""Dead letters are stored unchanged, and stay until they are removed explicitly (C5)."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from reliamq.spi import BrokerUnavailable, Confirmation, DeadLetterRecord, Message, Rejection, RejectionReason
from reliamq_kafka.catalog.dead_letters import MAX_TEXT_LENGTH, KafkaDeadLetters, open_dead_letters
from reliamq_kafka.catalog.internal_topics import DEAD_LETTERS_TOPIC
from reliamq_kafka.catalog.tables import Row
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import open_admin
from tests.backends.kafka.conftest import message
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def topic() -> str:
    """A name is enough: dead letters outlive their topic."""
    return f"test-{uuid.uuid4()}"


def dead_letter(message: Message, **fields: Any) -> DeadLetterRecord:
    values: dict[str, Any] = {"group": "g", "handler": "module.handler", "reason": "ValueError: no"}
    values |= {"traceback": "Traceback …\n", "attempts": 3, "died_at": datetime.now(UTC), "position": "2/17"}
    return DeadLetterRecord(message, **(values | fields))


async def add(dead_letters: KafkaDeadLetters, *records: DeadLetterRecord) -> None:
    outcomes = await dead_letters.add(records, deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert outcomes == [Confirmation(record.message.id, outcomes[n].position) for n, record in enumerate(records)]


def comparable(records: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
    """Convert the headers to dictionaries, so that records can be compared."""
    return [
        replace(record, message=replace(record.message, headers=dict(record.message.headers))) for record in records
    ]


async def test_a_dead_letter_keeps_the_original_message_and_the_reason(settings: KafkaSettings, topic: str) -> None:
    headers = {"plain": "ü", "ce_id": "mine", "content-type": "x", "reliamq_key": "y", "reliamq_handler": "z"}
    originals = [
        message(topic, "with everything", "k", headers=headers, sequence=9, only_group="g", content_type="text/plain"),
        replace(message(topic, ""), key=b"\xff\x00 not UTF-8", body=b"\x80\xff"),
        replace(message(topic, "empty key"), key=b""),
        message(topic, "no key", None, id='an "id" with / and @ and ü'),
    ]
    records = [dead_letter(original, handler="", traceback="", position="") for original in originals]
    async with open_dead_letters(settings) as dead_letters:
        await add(dead_letters, *records)

    async with open_dead_letters(settings) as dead_letters:
        found = await dead_letters.find(topic=topic)
        assert comparable(found) == records
        assert await dead_letters.remove(found) == len(records)


@pytest.mark.full
async def test_a_large_message_is_stored_with_a_truncated_reason_and_traceback(
    settings: KafkaSettings, topic: str
) -> None:
    large = message(topic, "x" * 3_000_000)
    small = message(topic, "small")
    oversized = dead_letter(large, reason="r" * 1_000_000, traceback="t" * 1_000_000 + "the end")
    async with open_dead_letters(settings) as dead_letters:
        await add(dead_letters, oversized, dead_letter(small))

        first, second = found = await dead_letters.find(topic=topic)
        assert (first.message.body, second.message.body) == (large.body, small.body)
        assert len(first.reason) == len(first.traceback) == MAX_TEXT_LENGTH
        assert first.traceback.endswith("the end")
        assert await dead_letters.remove(found) == 2


async def test_an_unencodable_dead_letter_does_not_affect_the_rest_of_its_batch(
    settings: KafkaSettings, topic: str
) -> None:
    async with open_dead_letters(settings) as dead_letters:
        records = [
            dead_letter(message(topic, "a")),
            dead_letter(message(topic, "b"), handler="\ud800"),
            dead_letter(message(topic, "c")),
        ]
        outcomes = await dead_letters.add(records, deadline=time.monotonic() + TIMEOUT_SECONDS)

        assert [type(outcome) for outcome in outcomes] == [Confirmation, Rejection, Confirmation]
        assert getattr(outcomes[1], "reason", None) is RejectionReason.INVALID
        found = await dead_letters.find(topic=topic)
        assert [record.message.body for record in found] == [b"a", b"c"]
        await dead_letters.remove(found)


async def test_a_dead_letter_that_is_added_again_during_its_removal_is_kept(
    settings: KafkaSettings, topic: str
) -> None:
    """A second process writes between the first process's read and its removal."""
    first = dead_letter(message(topic, "m"))
    again = replace(first, died_at=first.died_at + timedelta(seconds=1), reason="again")
    async with open_dead_letters(settings) as remover, open_dead_letters(settings) as other:
        await add(remover, first)
        removing = remover._writer.remove

        async def add_then_remove(keys: Sequence[bytes]) -> None:
            await add(other, again)
            await removing(keys)

        remover._writer.remove = add_then_remove  # type: ignore[method-assign]
        assert await remover.remove([first]) == 1
        remover._writer.remove = removing  # type: ignore[method-assign]

        assert await other.find(topic=topic) == [again]
        assert await remover.remove([again]) == 1


async def test_removing_the_latest_version_does_not_restore_an_earlier_version(
    settings: KafkaSettings, topic: str
) -> None:
    first = dead_letter(message(topic, "m"))
    again = replace(first, died_at=first.died_at + timedelta(seconds=1))
    async with open_dead_letters(settings) as dead_letters:
        await add(dead_letters, first, again)
        assert await dead_letters.find(topic=topic, limit=0) == []
        assert await dead_letters.find(topic=topic) == [again]
        assert await dead_letters.remove([first]) == 0
        assert await dead_letters.remove([first, again]) == 1
        assert await dead_letters.find(topic=topic) == []


async def test_adding_after_the_deadline_returns_an_outcome(settings: KafkaSettings, topic: str) -> None:
    async with open_dead_letters(settings) as dead_letters:
        record = dead_letter(message(topic, "m"))
        (outcome,) = await dead_letters.add([record], deadline=time.monotonic() - 1)
        assert not isinstance(outcome, Confirmation)
        await add(dead_letters, record)
        assert await dead_letters.find(topic=topic) == [record]
        assert await dead_letters.remove([record]) == 1


async def test_external_records_in_the_dead_letter_topic_are_logged_and_skipped(
    settings: KafkaSettings, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    named = json.dumps([topic, "g", "external", datetime.now(UTC).isoformat()]).encode()
    external = [Row(key, b"{}", [("ce_id", b"1")]) for key in (b"order-7", b"[[], 2, 3, 4]", b"\xff", named)]
    record = dead_letter(message(topic, "m"))
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters._writer.put(external)
        await add(dead_letters, record)

        assert await dead_letters.find(topic=topic) == [record]
        assert caplog.text.count("which reliamq did not write") == len(external)
        assert await dead_letters.find(topic=topic, limit=1) == [record]
        assert await dead_letters.remove([record]) == 1
        await dead_letters._writer.remove([row.key for row in external])


async def test_the_dead_letter_topic_is_replicated_and_does_not_expire(settings: KafkaSettings) -> None:
    async with open_dead_letters(settings), open_admin(settings) as admin:
        (partition,) = await admin.partitions(DEAD_LETTERS_TOPIC) or []
        live = await admin.topic_settings(DEAD_LETTERS_TOPIC)

    assert len(partition.replicas) == settings.replication_factor
    assert (live["cleanup.policy"], live["min.insync.replicas"]) == ("compact", str(settings.min_insync_replicas))
    assert live["unclean.leader.election.enable"] == "false"


async def test_an_unreachable_cluster_raises_broker_unavailable() -> None:
    unreachable = read_settings(f"kafka://{CLOSED_ADDRESS}", {"request_timeout_seconds": 1})
    with pytest.raises(BrokerUnavailable):
        async with open_dead_letters(unreachable):
            pass
