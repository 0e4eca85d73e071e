"""Partitions per topic, and adding partitions to a Redis topic (S9)."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import pytest

from reliamq.spi import Ack, ConfigurationError, Confirmation, GroupSpec, NotPermitted, Retry, Severity, TopicSpec
from reliamq_redis.catalog.checkpoints import RedisCheckpoints, open_checkpoints
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys, stream_of
from reliamq_redis.catalog.partitions import add_partitions, count_partitions
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.pending import list_pending
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from reliamq_redis.wire.servers import open_servers
from tests.backends.redis.helpers import LEASE, deadline_in, declare, make_message, poll_until, receive
from tests.backends.redis.test_permissions import PERMISSIONS, user
from tests.backends.redis.versions import on_every_version
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
KEYS = 100


async def publish(settings: RedisSettings, topic: str, count: int = KEYS) -> None:
    async with open_publisher(settings) as publisher:
        messages = [make_message(topic, f"{number}", f"{number}") for number in range(count)]
        outcomes = await publisher.send(messages, deadline=deadline_in(TIMEOUT_SECONDS))
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes)


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "partitions", "fix"),
    [
        ({}, None, None),
        ({}, 1, None),
        ({}, 2, "partitions=8"),
        ({}, 16, "Run: reliamq repartition MODULE:APP orders --partitions 16"),
        ({"partitions": 4}, None, "partitions=8"),
        ({"partitions": 16}, 8, None),
        ({"partitions": 16}, None, "Run: reliamq repartition MODULE:APP orders --partitions 16"),
        ({"lanes": 16}, None, "Run: reliamq repartition MODULE:APP orders --partitions 16"),
    ],
)
async def test_only_a_chosen_number_of_partitions_is_compared(
    servers: RedisServers, options: dict[str, int], partitions: int | None, fix: str | None
) -> None:
    spec = TopicSpec("orders", (GroupSpec("g"),), partitions=partitions)
    async with open_storage(read_settings(servers.url, options)) as storage:
        await storage.declare([TopicSpec("orders", partitions=8)])

        for findings in (await storage.declare([spec]), await storage.audit([spec])):
            found = [(finding.severity, fix in finding.fix) for finding in findings if finding.setting == "lanes"]
            assert found == ([] if fix is None else [(Severity.NOTE, True)])


async def test_the_audit_finds_the_streams_that_a_restored_configuration_omits(
    servers: RedisServers, settings: RedisSettings
) -> None:
    topic = await declare(settings, "g", partitions=4)
    await add_partitions(settings, topic, 16)
    await publish(settings, topic)

    async def fixes() -> list[str]:
        async with open_storage(settings) as storage:
            findings = await storage.audit([TopicSpec(topic, (GroupSpec("g"),))])
        return [finding.fix for finding in findings if finding.setting == "partitions"]

    with servers.client(servers.primary) as primary:
        primary.hset(TopicKeys(topic).config, "lanes", "4")
        primary.hdel(TopicKeys(topic).config, "initial-lanes")
    assert await fixes() == [f"Run: reliamq repartition MODULE:APP {topic} --partitions 16"]

    await add_partitions(settings, topic, 16)
    assert await fixes() == []
    assert len((await list_pending(settings, [(topic, "g")]))[topic, "g"].ids) == KEYS


async def test_an_unsupported_number_names_the_allowed_ones(settings: RedisSettings, topic: str) -> None:
    with pytest.raises(ConfigurationError, match="1, 2, 4, 8, 16, 32, 64, not 12"):
        await declare(settings, "g", partitions=12)
    with pytest.raises(ConfigurationError, match="1, 2, 4, 8, 16, 32, 64, not 12"):
        await add_partitions(settings, topic, 12, dry_run=True)


@pytest.mark.parametrize("url", ["url", pytest.param("cluster_url", marks=pytest.mark.full)])
async def test_a_running_consumer_takes_the_new_partitions_and_keeps_its_retries(
    servers: RedisServers, url: str, frequent_polls: None, caplog: pytest.LogCaptureFixture
) -> None:
    settings = read_settings(getattr(servers, url), {"request_timeout_seconds": 30})
    topic = await declare(settings, "g", partitions=1)
    await publish(settings, topic, 1)

    async with open_subscription(settings, topic, "g", LEASE) as consumer, open_servers(settings) as raw:
        (delayed,) = await receive(consumer, 1)
        await consumer.settle([Retry(delayed, timedelta(hours=1), keep_order=False)])

        await add_partitions(settings, topic, 8)
        await publish(settings, topic)
        deliveries = await receive(consumer, KEYS)
        await consumer.settle([Ack(delivery) for delivery in deliveries])
        assert len({delivery.position.partition("/")[0] for delivery in deliveries}) == 8
        assert (await list_pending(settings, [(topic, "g")]))[topic, "g"].deferred_ids == {delayed.message.id}

        due_times = PartitionKeys(topic, 0, "g").delayed
        await raw.call(due_times, "ZADD", due_times, 0, delayed.position.partition("/")[2])
        (retried,) = await receive(consumer, 1)

    assert retried.message.id == delayed.message.id
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_retry_with_an_unread_duplicate_is_not_deferred(settings: RedisSettings, topic: str) -> None:
    await publish(settings, topic, 1)
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (delayed,) = await receive(consumer, 1)
        await consumer.settle([Retry(delayed, timedelta(seconds=30), keep_order=False)])
    assert (await list_pending(settings, [(topic, "g")]))[topic, "g"].deferred_ids == {delayed.message.id}

    async with open_publisher(settings) as publisher:
        await publisher.send([delayed.message], deadline=deadline_in(TIMEOUT_SECONDS))
    assert not (await list_pending(settings, [(topic, "g")]))[topic, "g"].deferred_ids


@pytest.mark.full
async def test_a_wiped_topic_is_restored_with_the_new_number(servers: RedisServers, settings: RedisSettings) -> None:
    topic = await declare(settings, "g", partitions=1)
    await add_partitions(settings, topic, 2)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await poll_until(consumer, lambda: consumer.joined)
        with servers.client(servers.primary) as primary:
            primary.delete(f"reliamq:{{{topic}}}")
            await poll_until(consumer, lambda: primary.exists(f"reliamq:{{{topic}}}"))

    assert await count_partitions(settings, [topic]) == {topic: 2}


@on_every_version
async def test_the_documented_permissions_suffice(servers: RedisServers, settings: RedisSettings, topic: str) -> None:
    with user(servers, [*PERMISSIONS["all tasks"], *PERMISSIONS["consume"]]) as worker, pytest.raises(NotPermitted):
        await add_partitions(worker, topic, 8, dry_run=True)

    with user(servers, [*PERMISSIONS["all tasks"], *PERMISSIONS["add partitions"]]) as operator:
        await add_partitions(operator, topic, 8)
        assert await count_partitions(operator, [topic]) == {topic: 8}

    with servers.client(servers.primary) as primary:
        assert len(primary.xinfo_groups(stream_of(topic, 7))) == 1


# --- Checkpoints ----------------------------------------------------------------------------------------------------


async def test_a_checkpoint_survives_and_then_covers_the_new_partitions(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    groups = [(topic, "g"), (topic, "a relay, which is not a declared group")]
    async with open_checkpoints(settings) as checkpoints:
        await checkpoints.write(groups, 7)
        await add_partitions(settings, topic, 8)
        await checkpoints.write(groups[:1], 5)
        assert await checkpoints.read(groups) == [7, 7]

        await add_partitions(settings, topic, 16)
        assert await checkpoints.read(groups) == [7, 7]

        with servers.client(servers.primary) as primary:
            primary.delete(PartitionKeys(topic, 15, "g").state)
        assert await checkpoints.read(groups) == [0, 7]


async def test_a_checkpoint_that_is_written_during_the_change_reaches_the_new_partitions(
    settings: RedisSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = [(topic, "g")]
    advance = RedisCheckpoints._advance_copies

    async with open_checkpoints(settings) as writer, open_checkpoints(settings) as reader:

        async def advance_late(*arguments: Any) -> Sequence[int]:
            monkeypatch.undo()
            await add_partitions(settings, topic, 8)
            assert await reader.read(groups) == [7]
            return await advance(*arguments)

        await writer.write(groups, 7)
        monkeypatch.setattr(RedisCheckpoints, "_advance_copies", advance_late)
        await writer.write(groups, 9)

        assert await reader.read(groups) == [9]
