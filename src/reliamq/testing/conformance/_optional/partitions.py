"""Tests a backend that implements `AddsPartitions`: promise S9, and `TopicSpec.partitions`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import timedelta

import pytest

from reliamq.spi import AddsPartitions, ConfigurationError, Finding, GroupSpec, Message, Retry, Severity
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.harness import Stage, promise

__all__ = [
    "test_a_retry_and_an_open_subscription_survive_added_partitions",
    "test_a_topic_gets_the_requested_partitions_and_reports_having_fewer",
    "test_every_group_receives_each_message_once_after_partitions_are_added",
    "test_partitions_are_not_added_by_a_dry_run_or_to_a_missing_topic",
]

KEYS = 24


async def _count(stage: Stage) -> int | None:
    counts = await require(stage.make_backend(), AddsPartitions).count_partitions([stage.topic])
    return counts.get(stage.topic)


async def _declare_and_audit(stage: Stage, partitions: int) -> Sequence[Sequence[Finding]]:
    """Return the findings of each call that recommend more partitions."""
    async with stage.backend.storage() as storage:
        spec = stage.spec(partitions=partitions)
        results = [await storage.declare([spec]), await storage.audit([spec])]
    return [[finding for finding in findings if "repartition" in finding.fix] for findings in results]


def _spread(stage: Stage) -> list[Message]:
    """Return two messages for each of enough keys to reach every partition."""
    return [stage.message(key=b"key-%d" % (number % KEYS)) for number in range(2 * KEYS)]


def _ids_by_key(messages: Sequence[Message]) -> dict[bytes | None, list[str]]:
    return {key: [other.id for other in messages if other.key == key] for key in {message.key for message in messages}}


@promise("S9")
async def test_a_topic_gets_the_requested_partitions_and_reports_having_fewer(stage: Stage) -> None:
    require(stage.backend, AddsPartitions)

    assert not any(await _declare_and_audit(stage, 2))
    assert await _count(stage) == 2

    for findings in await _declare_and_audit(stage, 4):
        fix = f"Run: reliamq repartition MODULE:APP {stage.topic} --partitions 4"
        assert [(found.severity, found.found, found.required, found.fix) for found in findings] == [
            (Severity.NOTE, "2", "4", fix)
        ]

    assert not any(await _declare_and_audit(stage, 1))
    assert await _count(stage) == 2


@promise("S9")
async def test_partitions_are_not_added_by_a_dry_run_or_to_a_missing_topic(stage: Stage) -> None:
    backend = require(stage.backend, AddsPartitions)
    for dry_run in (True, False):
        with pytest.raises(ConfigurationError):
            await backend.add_partitions(stage.topic, 2, dry_run=dry_run)
    assert await _count(stage) is None

    await stage.declare(partitions=1)
    await backend.add_partitions(stage.topic, 2, dry_run=True)
    assert await _count(stage) == 1


@promise("S9")
async def test_every_group_receives_each_message_once_after_partitions_are_added(stage: Stage) -> None:
    require(stage.backend, AddsPartitions)
    await stage.declare("g", partitions=1)
    await Stage(stage.make_backend, stage.topic).declare(GroupSpec("other", start="latest"), partitions=1)
    await stage.publish(stage.message())  # so that the backend may have cached the old number
    for group in ("g", "other"):
        await stage.handle(1, group)

    backends = [require(stage.make_backend(), AddsPartitions) for _ in range(2)]
    await asyncio.gather(*(backend.add_partitions(stage.topic, 4) for backend in backends))
    await backends[0].add_partitions(stage.topic, 2)
    await stage.declare("g", partitions=1)
    assert await _count(stage) == 4

    messages = _spread(stage)
    await stage.publish(*messages)
    for group in ("g", "other"):
        async with stage.member(group) as member:
            handled = [delivery.message for delivery in await member.handle(len(messages))]
            await member.nothing_comes()
        assert _ids_by_key(handled) == _ids_by_key(messages)


@promise("S9")
async def test_a_retry_and_an_open_subscription_survive_added_partitions(stage: Stage) -> None:
    backend = require(stage.make_backend(), AddsPartitions)
    retried = stage.message(key=b"retried")
    await stage.declare(partitions=1)
    await stage.publish(retried)

    async with stage.member() as member:
        (delivery,) = await member.take(1)
        await member.settle(Retry(delivery, timedelta(seconds=1), keep_order=False))
        await backend.add_partitions(stage.topic, 2)

        (delivery,) = await member.handle(1)
        assert delivery.message.id == retried.id

        messages = _spread(stage)
        await stage.publish(*messages)

    assert _ids_by_key([delivery.message for delivery in await stage.handle(len(messages))]) == _ids_by_key(messages)
