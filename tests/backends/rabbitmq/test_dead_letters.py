"""Dead letters on RabbitMQ, beyond the conformance suite (C5)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import anyio
import pytest

from reliamq.spi import Confirmation, DeadLetterRecord, GroupSpec, Rejection, TopicSpec
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.catalog.names import DEAD_LETTERS
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.status import open_status
from reliamq_rabbitmq.wire.journal import Journal
from tests.backends.rabbitmq.conftest import deadline, delete_queue, drain, message
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


def record_of(topic: str, text: str, reason: str = "no", traceback: str = "") -> DeadLetterRecord:
    died_at = datetime.now(UTC)
    return DeadLetterRecord(message(topic, text), "g", "handler", reason, traceback, 3, died_at, "partition 0")


@pytest.mark.full
async def test_a_dead_letter_with_maximal_headers_and_a_huge_traceback_is_stored(
    settings: RabbitmqSettings, topic: str
) -> None:
    headers = {f"header {number}": "ä" * 500 for number in range(92)}
    original = message(topic, "body", headers=headers)
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([original], deadline=deadline())
        assert isinstance(outcome, Confirmation)
    record = replace(record_of(topic, ""), message=original, reason="ü" * 50_000, traceback="é\n" * 50_000)
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([record], deadline=deadline())
        assert isinstance(outcome, Confirmation)
        (found,) = await dead_letters.find(topic=topic)

    assert (found.message.body, dict(found.message.headers)) == (b"body", headers)
    assert found.traceback
    assert record.traceback.endswith(found.traceback)
    assert record.reason.startswith(found.reason)
    (stored,) = await drain(settings, topic, 1)
    assert dict(stored.headers) == headers


@pytest.mark.full
async def test_more_dead_letters_than_a_reader_can_hold_are_removed_in_batches(
    settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C5"""
    monkeypatch.setattr("reliamq_rabbitmq.wire.journal.MAX_RECORDS", 20)
    records = [record_of(topic, str(number)) for number in range(50)]
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add(records, deadline=deadline())

        removed = 0
        while batch := await dead_letters.find(limit=1000):
            assert await dead_letters.remove(batch) == len(batch)
            removed += len(batch)

    assert removed == len(records)


@pytest.mark.soak
async def test_dead_letters_are_stored_again_after_a_node_was_killed(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    async with open_dead_letters(settings) as dead_letters:

        async def is_stored(number: int) -> bool:
            (outcome,) = await dead_letters.add([record_of(topic, f"{number}")], deadline=time.monotonic() + 10)
            return isinstance(outcome, Confirmation)

        for number, node in enumerate(breakable_rabbitmq.nodes):
            await anyio.to_thread.run_sync(node.kill)
            await anyio.to_thread.run_sync(breakable_rabbitmq.start)
            await eventually(partial(is_stored, number))
            await anyio.to_thread.run_sync(breakable_rabbitmq.wait_until_healthy)
        found = await dead_letters.find(topic=topic)

    assert {record.message.body for record in found} == {b"0", b"1", b"2"}


@pytest.mark.full
async def test_concurrent_readers_each_see_all_dead_letters(settings: RabbitmqSettings, topic: str) -> None:
    async with open_dead_letters(settings) as dead_letters:
        records = [record_of(topic, f"{number}") for number in range(20)]
        await dead_letters.add(records, deadline=deadline())
    counts: list[int] = []

    async def read() -> None:
        async with open_dead_letters(settings) as dead_letters:
            counts.append(len(await dead_letters.find(topic=topic)))

    async with anyio.create_task_group() as tasks:
        for _ in range(6):
            tasks.start_soon(read)

    assert counts == [20] * 6


@pytest.mark.soak
async def test_thousands_of_dead_letters_are_found_and_removed(settings: RabbitmqSettings, topic: str) -> None:
    """More than a quorum queue delivers to a consumer without a prefetch limit."""
    async with open_dead_letters(settings) as dead_letters:
        for start in range(0, 2_100, 700):
            records = [record_of(topic, f"{number}") for number in range(start, start + 700)]
            outcomes = await dead_letters.add(records, deadline=deadline())
            assert {type(outcome) for outcome in outcomes} == {Confirmation}
        first = await dead_letters.find(topic=topic, limit=2)
        everything = await dead_letters.find(topic=topic, limit=10_000)
        assert [record.message.body for record in first] == [b"0", b"1"]
        assert [record.message.body for record in everything] == [b"%d" % number for number in range(2_100)]
        assert await dead_letters.remove(everything) == 2_100
        assert list(await dead_letters.find(topic=topic)) == []


@pytest.mark.full
async def test_removal_waits_until_the_queue_has_applied_it(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a dead letter could be replayed twice."""
    acknowledge = Journal.remove
    others = breakable_rabbitmq.nodes[1:]

    async def remove_without_quorum(self: Journal, tags: Sequence[int]) -> None:
        for node in others:
            node.pause()
        asyncio.get_running_loop().call_later(1.5, lambda: [node.resume() for node in others])
        await acknowledge(self, tags)

    settings = settings.model_copy(update={"servers": settings.servers[:1]})
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add([record_of(topic, f"{number}") for number in range(200)], deadline=deadline())
        everything = await dead_letters.find(topic=topic, limit=1_000)
        monkeypatch.setattr(Journal, "remove", remove_without_quorum)

        assert await dead_letters.remove(everything) == 200
        assert list(await dead_letters.find(topic=topic)) == []


async def test_a_deleted_dead_letter_queue_is_declared_again(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    topic = "orders"
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([record_of(topic, "before")], deadline=deadline())
        assert isinstance(outcome, Confirmation)
        await delete_queue(rabbitmq, DEAD_LETTERS)
        for kind in (Rejection, Confirmation):  # a worker tries again
            (outcome,) = await dead_letters.add([record_of(topic, "after")], deadline=deadline())
            assert isinstance(outcome, kind)
        (found,) = await dead_letters.find(topic=topic)
        assert found.message.body == b"after"


@pytest.mark.full
@pytest.mark.parametrize("limit", ["MAX_DEAD_LETTERS_TO_SCAN", "SCAN_TIMEOUT_SECONDS"])
async def test_a_count_that_cannot_be_read_is_unknown_and_not_that_of_all_groups(
    settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(f"reliamq_rabbitmq.status.{limit}", 0)
    records = [record_of(topic, "own"), replace(record_of(topic, "other"), group="other")]
    async with open_dead_letters(settings) as dead_letters, open_status(settings) as reader:
        await dead_letters.add(records, deadline=deadline())

        (status,) = await reader.read([TopicSpec(topic, (GroupSpec("g"),))])

    assert status.dead_letters is None


@pytest.mark.full
async def test_a_count_follows_a_change_that_keeps_the_total(
    settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.status.RECOUNT_SECONDS", 0)
    other = replace(record_of(topic, "other"), group="other")

    async def has_count(count: int) -> bool:
        (status,) = await reader.read([TopicSpec(topic, (GroupSpec("g"),))])
        return status.dead_letters == count

    async with open_dead_letters(settings) as dead_letters, open_status(settings) as reader:
        await dead_letters.add([other], deadline=deadline())
        await eventually(partial(has_count, 0))
        await dead_letters.remove([other])
        await dead_letters.add([record_of(topic, "own")], deadline=deadline())
        await eventually(partial(has_count, 1))
