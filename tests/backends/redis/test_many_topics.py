"""The subscriptions of a backend share their connections, and still do not depend on each other."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import Ack, BrokerUnavailable, Durability, GroupSpec, Subscription, TopicSpec
from reliamq_redis.backend import RedisBackend
from reliamq_redis.catalog.names import stream_of
from tests.backends.redis.helpers import deadline_in, make_message
from tests.support.servers.restorable_redis import RestorableRedis, run_restorable_redis
from tests.support.waiting import eventually

pytestmark = [pytest.mark.server, pytest.mark.anyio]

GROUPS = ("a", "b")
PARTITIONS = 4
HOUR = timedelta(hours=1)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[RestorableRedis]:
    with run_restorable_redis(tmp_path) as running:
        yield running


@pytest.fixture(autouse=True)
def no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a message arrive only if a blocking read finds it."""
    monkeypatch.setattr("reliamq_redis.consuming.partition.seconds_until_turn", lambda name, interval: 3600.0)


class Consumers:
    """A consumer of each topic for each group, all on one backend."""

    def __init__(self, broker: RestorableRedis, topic_count: int) -> None:
        self.topics = [f"topic-{number}" for number in range(topic_count)]
        self.received = set[tuple[str, str, bytes]]()
        self.tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

        settings = {"replicas": 0, "member_timeout_seconds": 600, "request_timeout_seconds": 60}
        self._backend = RedisBackend(f"redis://127.0.0.1:{broker.server.port}", settings)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        groups = tuple(map(GroupSpec, GROUPS))
        async with self._backend.storage() as storage:
            await storage.declare([TopicSpec(topic, groups, durability=Durability.FSYNCED) for topic in self.topics])

        async with AsyncExitStack() as stack:
            self._publisher = await stack.enter_async_context(self._backend.publisher())
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            for topic in self.topics:
                for group in GROUPS:
                    self.tasks[topic, group] = tasks.create_task(self._consume(topic, group))
            yield

            for task in self.tasks.values():
                task.cancel()

    async def _consume(self, topic: str, group: str) -> None:
        subscription: Subscription
        async with self._backend.subscription(topic, group, lease=HOUR) as subscription:
            while True:
                with suppress(BrokerUnavailable):
                    deliveries = await subscription.receive(100, max_bytes=1 << 20, wait=HOUR)
                    await subscription.settle([Ack(delivery) for delivery in deliveries])
                    self.received |= {(topic, group, delivery.message.body) for delivery in deliveries}

    async def deliver(self, topics: Sequence[str], texts: Sequence[str]) -> None:
        """Publish the texts to the topics, and wait until each running consumer has received them."""
        await self._publisher.send(
            [make_message(topic, text, key=text) for topic in topics for text in texts], deadline=deadline_in(60)
        )

        running = [(topic, group) for (topic, group), task in self.tasks.items() if topic in topics and not task.done()]
        expected = {(topic, group, text.encode()) for topic, group in running for text in texts}
        await eventually(lambda: expected <= self.received)


def connections(broker: RestorableRedis) -> int:
    return int(broker.server.info()["connected_clients"])


@pytest.mark.full
async def test_connections_do_not_grow_with_the_number_of_topics(broker: RestorableRedis) -> None:
    consumers = Consumers(broker, 25)
    before = connections(broker)

    async with consumers.running():
        await consumers.deliver(consumers.topics, [f"burst {number}" for number in range(2 * PARTITIONS)])
        for topic in consumers.topics:
            await consumers.deliver([topic], ["single"])

        assert connections(broker) - before <= 50

    await eventually(lambda: connections(broker) <= before)


@pytest.mark.full
async def test_every_stream_stays_watched_while_reads_are_replaced_and_merged(
    broker: RestorableRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_redis.consuming.watcher.MAX_READS", 2)
    monkeypatch.setattr("reliamq_redis.consuming.watcher.BLOCK_SECONDS", 0.2)
    consumers = Consumers(broker, 5)

    async with consumers.running():
        for round_number in range(4):
            for topic in consumers.topics:
                await consumers.deliver([topic], [f"{round_number} {number}" for number in range(3 * PARTITIONS)])
            await anyio.sleep(0.1 * round_number)


async def test_a_subscription_that_closes_does_not_disturb_the_others(broker: RestorableRedis) -> None:
    consumers = Consumers(broker, 2)

    async with consumers.running():
        await consumers.deliver(consumers.topics, ["before"])
        opener = consumers.tasks[consumers.topics[0], GROUPS[0]]
        opener.cancel()
        await asyncio.wait([opener])

        await consumers.deliver(consumers.topics, ["after"])


@pytest.mark.full
async def test_a_broken_stream_does_not_disturb_other_topics(
    broker: RestorableRedis, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_redis.consuming.watcher.BLOCK_SECONDS", 0.1)
    consumers = Consumers(broker, 2)
    broken, healthy = consumers.topics

    async with consumers.running():
        await consumers.deliver(consumers.topics, ["before"])
        broker.server("SET", stream_of(broken, 0), "not a stream")
        await eventually(lambda: f"'{broken}' was lost" in caplog.text)

        await consumers.deliver([healthy], [f"after {number}" for number in range(3 * PARTITIONS)])

    assert healthy not in caplog.text


@pytest.mark.full
async def test_a_partition_is_kept_if_its_stream_can_only_be_read_alone(
    broker: RestorableRedis, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server denies a command unless a single ACL selector allows all its keys."""
    monkeypatch.setattr("reliamq_redis.consuming.watcher.BLOCK_SECONDS", 0.1)
    consumers = Consumers(broker, 2)
    selectors = [f"(+xread ~reliamq:{{{topic}/*)" for topic in consumers.topics]

    def denied_reads() -> int:
        return int(broker.server("INFO", "commandstats")["cmdstat_xread"]["rejected_calls"])

    async with consumers.running():
        await consumers.deliver(consumers.topics, ["before"])
        broker.server("ACL", "SETUSER", "default", "-xread", *selectors)
        await eventually(lambda: denied_reads() >= 20)

        await consumers.deliver(consumers.topics, [f"after {number}" for number in range(3 * PARTITIONS)])

    assert "was lost" not in caplog.text


async def test_all_subscriptions_recover_from_lost_connections(broker: RestorableRedis) -> None:
    consumers = Consumers(broker, 3)

    async with consumers.running():
        await consumers.deliver(consumers.topics, ["before"])
        broker.server("CLIENT", "KILL", "TYPE", "normal")
        await anyio.sleep(0.1)

        await consumers.deliver(consumers.topics, [f"after {number}" for number in range(3 * PARTITIONS)])


@pytest.mark.full
async def test_the_connections_of_a_burst_are_closed(broker: RestorableRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq_redis.wire.connections.MAX_UNUSED_SECONDS", 0.5)
    monkeypatch.setattr("reliamq_redis.consuming.watcher.BLOCK_SECONDS", 0.2)
    consumers = Consumers(broker, 10)
    before = connections(broker)

    async with consumers.running():
        await consumers.deliver(consumers.topics, [f"burst {number}" for number in range(2 * PARTITIONS)])
        await eventually(lambda: connections(broker) - before <= 5)  # two are the publisher's
        await consumers.deliver(consumers.topics, ["after"])


@pytest.mark.full
async def test_a_message_of_a_busy_topic_does_not_repeat_the_read_of_quiet_topics(
    broker: RestorableRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_redis.consuming.watcher.BLOCK_SECONDS", 1.0)
    consumers = Consumers(broker, 10)
    busy = consumers.topics[:1]
    numbers = itertools.count()

    async def sends_few_long_reads() -> bool:
        broker.server("SLOWLOG", "RESET")
        for _ in range(20):
            await consumers.deliver(busy, [str(next(numbers))])

        commands = [entry[3] for entry in broker.server("SLOWLOG", "GET", 100_000)]
        return sum(command[0] == b"XREAD" and len(command) > 30 for command in commands) < 5

    async with consumers.running():
        await consumers.deliver(consumers.topics, ["before"])
        await eventually(lambda: broker.server.info()["blocked_clients"] == 1)
        broker.server("CONFIG", "SET", "slowlog-log-slower-than", 0, "slowlog-max-len", 100_000)

        await eventually(sends_few_long_reads)
        await consumers.deliver(consumers.topics, [f"after {number}" for number in range(3 * PARTITIONS)])
