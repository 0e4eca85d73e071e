"""A cluster that goes back in time: restored from a snapshot, or with logs that lost their last records."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial

import anyio
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import NewTopic
from aiokafka.errors import UnknownTopicOrPartitionError

from reliamq.parts.attempts import Attempts
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    Delivery,
    Durability,
    GroupSpec,
    Message,
    Publisher,
    Severity,
    Subscription,
    TopicSpec,
)
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.delays.queue import DelayedRetry, DelayQueue, open_delay_queue
from reliamq_kafka.delays.scheduler import DelayScheduler
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import Admin, group_id, open_admin
from reliamq_kafka.wire.records import record_of
from tests.backends.kafka.conftest import message
from tests.support.servers.restorable_kafka import RestorableKafka, run_restorable_kafka
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("restorable-kafka"), pytest.mark.full]

LEASE = timedelta(seconds=120)


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestorableKafka]:
    with run_restorable_kafka(tmp_path_factory.mktemp("kafka")) as running:
        yield running


@pytest.fixture
def server(shared_server: RestorableKafka) -> RestorableKafka:
    shared_server.clear()
    return shared_server


def backend_for(server: RestorableKafka) -> KafkaBackend:
    """Return a backend whose group members keep their membership across a restart of the server."""
    return KafkaBackend(f"{server.url}&partitions=1&session_timeout_seconds=120&rebalance_timeout_seconds=5")


async def declare(server: RestorableKafka, *groups: GroupSpec, topic: str | None = None) -> str:
    topic = topic or f"rollback-{uuid.uuid4()}"
    async with backend_for(server).storage() as storage:
        await storage.declare([TopicSpec(topic, groups, Durability.DEVELOPMENT, retention=timedelta(0))])
    return topic


def names(prefix: str, count: int) -> list[str]:
    return [f"{prefix} {number}" for number in range(count)]


async def send(publisher: Publisher, topic: str, bodies: Iterable[str]) -> None:
    """Publish each message in a record batch of its own, and repeat it until it is confirmed."""

    async def is_confirmed(sent: Message) -> bool:
        with suppress(BrokerUnavailable):
            (outcome,) = await publisher.send([sent], deadline=time.monotonic() + 10)
            return isinstance(outcome, Confirmation)
        return False

    for body in bodies:
        await eventually(partial(is_confirmed, message(topic, body, key=None)))


async def publish(server: RestorableKafka, topic: str, bodies: Iterable[str]) -> None:
    await wait_for_server(server, topic)
    async with backend_for(server).publisher() as publisher:
        await send(publisher, topic, bodies)


async def wait_for_server(server: RestorableKafka, topic: str) -> None:
    async def has_leaders() -> bool:
        with suppress(BrokerUnavailable):
            async with open_admin(backend_for(server).settings) as admin:
                return bool(await admin.wait_for_leaders(topic))
        return False

    await eventually(has_leaders)


async def consume(subscription: Subscription, last: str) -> list[str]:
    """Acknowledge messages up to the one with the body `last`, and return their bodies."""
    bodies: list[str] = []
    deliveries: Sequence[Delivery] = ()
    with anyio.move_on_after(TIMEOUT_SECONDS):
        while last not in bodies:
            with suppress(BrokerUnavailable):
                if not deliveries:  # else settling them has failed, and they are not delivered again
                    deliveries = await subscription.receive(100, max_bytes=10**6, wait=timedelta(seconds=1))
                late = await subscription.settle([Ack(delivery) for delivery in deliveries])
                bodies += [delivery.message.body.decode() for delivery in deliveries if Ack(delivery) not in late]
                deliveries = ()
    return bodies


def while_frozen(disaster: Callable[[], None], server: RestorableKafka, backlog: dict[str, list[str]]) -> None:
    """Block this event loop until the disaster is over and the logs have grown again."""

    async def refill() -> None:
        for topic, bodies in backlog.items():
            await publish(server, topic, bodies)

    disaster()
    with ThreadPoolExecutor(max_workers=1) as other_thread:
        other_thread.submit(asyncio.run, refill()).result()


def losses(caplog: pytest.LogCaptureFixture, subject: str) -> list[str]:
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    return [text for text in errors if subject in text and "reconcile --repair" in text]


async def test_groups_resume_where_a_truncated_log_diverges_although_it_has_grown_past_their_offsets(
    server: RestorableKafka, caplog: pytest.LogCaptureFixture
) -> None:
    backend = backend_for(server)
    topic = await declare(server, GroupSpec("running"), GroupSpec("restarted"))
    await publish(server, topic, names("kept", 5))
    server.snapshot()
    await publish(server, topic, names("lost", 5))
    await declare(server, GroupSpec("unstarted", start="latest"), topic=topic)

    async with backend.subscription(topic, "restarted", lease=LEASE) as restarted:
        await consume(restarted, "lost 4")

    async with backend.subscription(topic, "running", lease=LEASE) as running:
        await consume(running, "lost 4")
        while_frozen(lambda: server.lose_log_tails(topic), server, {topic: names("new", 8)})

        assert await consume(running, "new 7") == names("new", 8)

    async with open_admin(backend.settings) as admin:
        assert await trim_topic(admin, backend.settings, topic) in ({}, {0: 5})

    for group in ("restarted", "unstarted"):
        async with backend.subscription(topic, group, lease=LEASE) as subscription:
            assert await consume(subscription, "new 7") == names("new", 8)

    for group in ("running", "restarted", "unstarted"):
        assert len(losses(caplog, group_id(topic, group))) == 1


async def test_running_consumers_resume_from_the_offsets_of_a_restored_cluster(
    server: RestorableKafka, caplog: pytest.LogCaptureFixture
) -> None:
    """The snapshot contains their memberships, so Kafka would accept the offsets that they have in memory."""
    backend = backend_for(server)
    grown = await declare(server, GroupSpec("g"))
    unchanged = await declare(server, GroupSpec("g"))

    async with (
        backend.subscription(grown, "g", lease=LEASE) as of_grown,
        backend.subscription(unchanged, "g", lease=LEASE) as of_unchanged,
        backend.publisher() as publisher,
    ):
        held = {}
        for topic, subscription in ((grown, of_grown), (unchanged, of_unchanged)):
            await send(publisher, topic, ["finished", "unfinished"])
            deliveries = []
            while len(deliveries) < 2:
                deliveries += await subscription.receive(2, max_bytes=10**6, wait=timedelta(seconds=1))
            await subscription.settle([Ack(deliveries[0])])
            held[subscription] = deliveries[1]

        server.snapshot()
        await send(publisher, grown, names("lost", 5))
        await consume(of_grown, "lost 4")
        for subscription, delivery in held.items():
            await subscription.settle([Ack(delivery)])

        while_frozen(server.restore, server, {grown: names("new", 8)})

        async with asyncio.TaskGroup() as tasks:
            from_grown = tasks.create_task(consume(of_grown, "newest"))
            from_unchanged = tasks.create_task(consume(of_unchanged, "unfinished"))
            await send(publisher, grown, ["newest"])

    assert from_grown.result() == ["unfinished", *names("new", 8), "newest"]
    assert from_unchanged.result() == ["unfinished"]
    assert losses(caplog, group_id(grown, "g"))


@pytest.mark.soak
async def test_a_producer_id_that_a_restored_cluster_assigns_twice_loses_no_message(server: RestorableKafka) -> None:
    """Kafka confirms a batch without storing it if the producer id, epoch and sequence number are known."""
    backend = backend_for(server)
    topic = await declare(server, GroupSpec("g"))
    server.snapshot()
    server.restore()
    await wait_for_server(server, topic)

    async with backend.publisher() as running:
        while_frozen(server.restore, server, {topic: ["from a new publisher"]})
        await send(running, topic, ["from a running publisher", "last"])

    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        assert await consume(subscription, "last") == ["from a new publisher", "from a running publisher", "last"]


@pytest.mark.soak
async def test_an_offset_beyond_a_truncated_log_does_not_keep_the_application_from_starting(
    server: RestorableKafka,
) -> None:
    backend = backend_for(server)
    topic = await declare(server, GroupSpec("g"))
    await publish(server, topic, names("kept", 2))
    server.snapshot()
    await publish(server, topic, names("lost", 5))
    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        await consume(subscription, "lost 4")

    server.lose_log_tails(topic)
    await publish(server, topic, ["new"])

    async with backend.storage() as storage:
        findings = await storage.audit([TopicSpec(topic, (GroupSpec("g"),))])
    assert [finding.severity for finding in findings if finding.setting == "position"] == [Severity.RISKS]

    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        assert await consume(subscription, "new") == ["new"]


@pytest.mark.soak
async def test_long_retries_come_back_after_the_delay_topic_lost_its_tail(
    server: RestorableKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def keep_forwarded_records(*arguments: object) -> None:
        """As for a user without the permission to delete records."""

    async def postpone(delays: DelayQueue, bodies: list[str]) -> None:
        records = [record_of(message(topic, body, key=None)) for body in bodies]
        batch = [DelayedRetry(topic, "g", record, Attempts(failures=1), timedelta(seconds=1)) for record in records]
        outcomes = await delays.postpone(batch, deadline=time.monotonic() + TIMEOUT_SECONDS)
        assert all(isinstance(outcome, Confirmation) for outcome in outcomes)

    monkeypatch.setattr(DelayScheduler, "_trim", keep_forwarded_records)
    backend = backend_for(server)
    topic = await declare(server, GroupSpec("g"))
    delay_topic = f"delays-{uuid.uuid4()}"

    async with (
        open_delay_queue(backend.settings, delay_topic) as delays,
        backend.subscription(topic, "g", lease=LEASE) as subscription,
    ):
        await postpone(delays, ["kept"])
        await consume(subscription, "kept")
        server.snapshot()
        await postpone(delays, names("lost", 3))
        await consume(subscription, "lost 2")

    server.lose_log_tails(delay_topic)
    await wait_for_server(server, delay_topic)

    async with open_delay_queue(backend.settings, delay_topic) as delays:
        await postpone(delays, names("new", 5))
        async with backend.subscription(topic, "g", lease=LEASE) as subscription:
            assert await consume(subscription, "new 4") == names("new", 5)


async def test_the_status_does_not_report_a_group_as_undeclared_while_its_topic_is_unknown_or_leaderless(
    server: RestorableKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first responses are those of a broker that has just started."""
    topic = await declare(server, GroupSpec("g"))
    specs = [TopicSpec(topic, (GroupSpec("g"),))]
    describe = Admin._describe_topics
    read_logs = Admin.logs_in
    unknown_responses = [[{"topic": topic, "error_code": UnknownTopicOrPartitionError.errno}]] * 2

    async def describe_late(admin: Admin, topics: list[str]) -> object:
        return unknown_responses.pop() if topics == [topic] and unknown_responses else await describe(admin, topics)

    async def nothing(*arguments: object) -> dict[int, object]:
        return {}

    async def read_without_leader(admin: Admin, topics: dict[str, object]) -> object:
        return [] if topic in topics else await read_logs(admin, topics)

    async with backend_for(server).status() as status:
        monkeypatch.setattr(Admin, "_describe_topics", describe_late)
        assert [group.group for group in await status.read(specs)] == ["g"]

        monkeypatch.setattr(Admin, "commits", nothing)
        monkeypatch.setattr(Admin, "logs_in", read_without_leader)
        with pytest.raises(BrokerUnavailable, match="has a leader"):
            await status.read(specs)


async def test_compaction_is_not_mistaken_for_data_loss(
    server: RestorableKafka, caplog: pytest.LogCaptureFixture
) -> None:
    backend = backend_for(server)
    topic = f"compacted-{uuid.uuid4()}"
    configs = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"}

    async with open_admin(backend.settings) as admin:
        await admin.create(NewTopic(topic, 1, 1, topic_configs=configs))
        await declare(server, GroupSpec("g"), topic=topic)

        async with AIOKafkaProducer(**backend.settings.connection(), linger_ms=100) as producer:
            await producer.send(topic, b"stays", b"a")
            await producer.send_and_wait(topic, b"replaced", b"b")
            async with backend.subscription(topic, "g", lease=LEASE) as subscription:
                await consume(subscription, "replaced")

            async def write_and_check_compaction() -> bool:
                await producer.send_and_wait(topic, b"replacement", b"b")
                (log,) = await admin.logs(topic)
                records, _ = await admin.peek(log, 0, 10_000)
                return 1 not in [record.offset for record in records]

            await eventually(write_and_check_compaction)
            await producer.send_and_wait(topic, b"last", b"c")

    async with backend.subscription(topic, "g", lease=LEASE) as subscription:
        assert set(await consume(subscription, "last")) == {"replacement", "last"}
    assert not losses(caplog, topic)
