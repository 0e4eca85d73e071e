"""Consumer behavior that is specific to Redis (C1, C2, C9, C11)."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections import Counter
from collections.abc import Collection
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import Ack, GroupSpec, Retry, TopicSpec
from reliamq_redis.catalog.names import PartitionKeys, stream_of
from reliamq_redis.consuming.partition import StreamPartition
from reliamq_redis.consuming.subscription import RedisSubscription, open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings
from reliamq_redis.storage.storage import open_storage
from tests.backends.redis.helpers import (
    LEASE,
    bodies,
    deadline_in,
    declare,
    drain,
    make_message,
    outcomes_of,
    poll_until,
    publishing,
    receive,
)
from tests.backends.redis.versions import on_every_version
from tests.support.broker_app import Order, Service, make_app, publish, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio

# --- Lost data, rebalances and unusual entries ----------------------------------------------------------------------


@pytest.mark.parametrize("deleted", full("everything", "a stream", "a group"))
async def test_a_worker_reports_and_recreates_deleted_keys_and_continues(
    servers: RedisServers, tmp_path: Path, topic: str, deleted: str, caplog: pytest.LogCaptureFixture
) -> None:
    """S1 C9: the recreated group starts at the first entry, not after the last."""
    app = make_app(on_redis(servers), tmp_path, partitions=1)
    runs = Counter[int]()
    group = "g"
    orders = app.topic(topic + deleted[-1], Order, key=lambda order: order.account)

    @app.handler(orders, group=group, effects="repeatable")
    async def handle(order: Order) -> None:
        runs[order.number] += 1

    async with app, running_worker(app):
        await publish(app, orders.name, range(20), accounts=5)
        await eventually(lambda: len(runs) == 20)
        with servers.client(servers.primary) as primary:
            await eventually(lambda: not primary.xpending(stream_of(orders.name, 0), group)["pending"])
            match deleted:
                case "everything":
                    primary.flushall()
                case "a stream":
                    primary.delete(stream_of(orders.name, 0))
                case "a group":
                    primary.xgroup_destroy(stream_of(orders.name, 0), group)
            await eventually(lambda: "reliamq reconcile --repair" in caplog.text)

            # The loss is reported first. Until the group is declared again, a message is rejected as unroutable.
            stream = stream_of(orders.name, 0)
            await eventually(lambda: bool(primary.exists(stream) and primary.xinfo_groups(stream)))

        await publish(app, orders.name, range(20, 40), accounts=5)
        await eventually(lambda: len(runs) == 40)

    assert any(
        record.levelno == logging.ERROR and "reliamq reconcile --repair" in record.message for record in caplog.records
    )


@pytest.mark.usefixtures("frequent_polls")
async def test_a_group_position_that_moves_back_is_reported(
    servers: RedisServers, settings: RedisSettings, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens after a failover to a replica that lacked confirmed messages."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as consumer:
        await publisher.send(
            [make_message(topic, f"{number}") for number in range(5)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
        deliveries = await receive(consumer, 5)
        await consumer.settle([Ack(delivery) for delivery in deliveries])
        with servers.client(servers.primary) as primary:
            primary.xgroup_setid(stream_of(topic, 0), "g", "0-1")
        assert await receive(consumer, 1), "the entries after the position are redelivered"
    assert any("fell back" in record.message for record in caplog.records)


@pytest.mark.full
async def test_a_partition_with_an_unstarted_backlog_is_reassigned_without_a_lease_expiry(
    settings: RedisSettings,
) -> None:
    """C2 C4"""
    settings = settings.model_copy(update={"lanes": 2})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as consumer:
        await publisher.send(
            [make_message(topic, f"{n}", f"key {n}") for n in range(100)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
        await receive(consumer, 100)
        async with open_subscription(settings, topic, "g", LEASE) as other:
            received = await other.receive(100, max_bytes=1 << 30, wait=LEASE / 2)
        assert received
        assert not any(delivery.redelivered for delivery in received)


@pytest.mark.full
async def test_an_external_read_for_the_group_causes_no_busy_loop(
    servers: RedisServers, settings: RedisSettings
) -> None:
    topic = await declare(settings.model_copy(update={"lanes": 1}), "g")

    def fetches() -> int:
        with servers.client(servers.primary) as primary:
            return int(primary.info("commandstats")["cmdstat_xreadgroup"]["calls"])

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        assert not await consumer.receive(1, max_bytes=100, wait=timedelta(seconds=2))
        with servers.client(servers.primary) as primary, primary.pipeline(transaction=True) as transaction:
            stream = stream_of(topic, 0)
            transaction.xadd(stream, {"data": "x"}, id="9999999999999-1")
            transaction.xreadgroup("g", "external-consumer", {stream: ">"})
            transaction.xack(stream, "g", "9999999999999-1")
            transaction.execute()
        before = fetches()
        assert not await consumer.receive(1, max_bytes=100, wait=timedelta(seconds=2))
    assert 0 < fetches() - before < 20


@pytest.mark.full
async def test_a_consumer_stays_in_its_group_while_an_acknowledgement_is_in_flight(
    settings: RedisSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C2: `receive` is not called meanwhile, as when a worker is settling its whole prefetch."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g")
    write = RedisSubscription.write

    async def slow_write(
        self: RedisSubscription, partitions: Collection[StreamPartition]
    ) -> Collection[StreamPartition]:
        await asyncio.sleep(3.5)
        return await write(self, partitions)

    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as consumer:
        await publisher.send([make_message(topic, "once")], deadline=deadline_in(TIMEOUT_SECONDS))
        deliveries = await consumer.receive(5, max_bytes=1 << 30, wait=timedelta(seconds=20))
        monkeypatch.setattr(RedisSubscription, "write", slow_write)

        assert await consumer.settle([Ack(delivery) for delivery in deliveries]) == []
        assert not any(partition.retiring for partition in consumer._membership.partitions.values()), (
            "the consumer is leaving"
        )


@on_every_version
async def test_removed_pending_entries_are_reported_and_skipped(
    servers: RedisServers, settings: RedisSettings, caplog: pytest.LogCaptureFixture
) -> None:
    """C11: a pending entry that was trimmed comes back without fields."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send(
            [make_message(topic, f"{number}") for number in range(4)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
        async with open_subscription(settings, topic, "g", LEASE) as consumer:
            assert await consumer.receive(4, max_bytes=1 << 30, wait=timedelta(seconds=10))
        with servers.client(servers.primary) as primary:
            primary.xtrim(stream_of(topic, 0), maxlen=1, approximate=False)
        assert bodies(await drain(settings, topic, 1)) == {b"3": 1}
        assert sum("before it was handled" in record.message for record in caplog.records) == 3
        await publisher.send([make_message(topic, "next")], deadline=deadline_in(TIMEOUT_SECONDS))
    assert bodies(await drain(settings, topic, 1)) == {b"next": 1}


@pytest.mark.full
async def test_large_messages_arrive_although_a_full_batch_would_time_out(
    servers: RedisServers, settings: RedisSettings, proxied: RedisSettings
) -> None:
    """C10: the batch must shrink after a timeout, or no fetch would ever succeed."""
    topic = await declare(settings.model_copy(update={"lanes": 1}), "g")
    async with open_publisher(settings) as publisher:
        await publisher.send(
            [make_message(topic, f"{n:200000}", f"{n}") for n in range(20)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
    ports = servers.ports[servers.primary]
    with Proxy(ports.proxied, ports.plain) as proxy:
        proxy.delay(0.05)  # 64 KiB each time
        async with open_subscription(proxied, topic, "g", LEASE) as consumer:
            received = await receive(consumer, 20, retry=True)
            assert not await consumer.settle([Ack(delivery) for delivery in received])


@pytest.mark.full
async def test_entries_for_another_group_do_not_accumulate_as_pending(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C10: after a crash, the next consumer would have to read them all at once."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g", "other")
    async with open_publisher(settings) as publisher:
        for _ in range(5):
            skipped = [make_message(topic, "replay", only_group="other") for _ in range(1_000)]
            await publisher.send(skipped, deadline=deadline_in(TIMEOUT_SECONDS))
        await publisher.send([make_message(topic, "last")], deadline=deadline_in(TIMEOUT_SECONDS))
    pending = [0]
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        receiving = asyncio.ensure_future(consumer.receive(1, max_bytes=1 << 30, wait=LEASE))
        with servers.client(servers.primary) as primary:
            while not receiving.done():
                pending.append(primary.xpending(stream_of(topic, 0), "g")["pending"])
                await anyio.sleep(0.001)
        assert bodies([delivery.message for delivery in await receiving]) == {b"last": 1}

    assert 0 < max(pending) <= 1_000


async def test_an_entry_from_an_external_producer_is_delivered_unchanged(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """C11"""
    with servers.client(servers.primary) as primary:
        primary.xadd(stream_of(topic, 0), {"data": b"\xff", "colour": "red"})
        primary.xadd(stream_of(topic, 1), {b"\xfe": b"\xff"})
    stored = await drain(settings, topic, 2)

    assert bodies(stored) == {b"\xff": 1, b"": 1}
    assert {"data": "\\xff", "colour": "red"} in [dict(message.headers) for message in stored]


# --- Crashes --------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_blocking_the_event_loop_beyond_the_lease_counts_as_a_crash(
    settings: RedisSettings,
) -> None:
    """C4: the failure can no longer be stored, so the message would otherwise be retried forever."""
    lease = timedelta(seconds=3)
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "blocks")], deadline=deadline_in(TIMEOUT_SECONDS))
    async with open_subscription(settings, topic, "g", lease) as consumer:
        for crashes in range(2):
            deliveries = await receive(consumer, 1, retry=True)
            assert deliveries[0].crashes == crashes
            assert await consumer.begin(deliveries)
            time.sleep(3.5)  # noqa: ASYNC251  # as a careless handler does
            assert await consumer.settle([Retry(deliveries[0], timedelta())]), "too late"


async def test_a_consumer_that_lost_its_partition_cannot_acknowledge(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C12: the partition has a new fencing token."""
    settings = settings.model_copy(update={"lanes": 1, "member_timeout_seconds": 3})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "contested")], deadline=deadline_in(TIMEOUT_SECONDS))
    async with open_subscription(settings, topic, "g", LEASE) as late:
        (stale,) = await late.receive(1, max_bytes=1 << 30, wait=timedelta(seconds=10))
        with servers.client(servers.primary) as primary:
            primary.hincrby(PartitionKeys(topic, 0, "g").state, "token", 1)  # simulates a new owner
        assert list(await late.settle([Ack(stale)])) == [Ack(stale)]
    assert bodies(await drain(settings, topic, 1)) == {b"contested": 1}


@pytest.mark.soak
def test_a_handler_that_outlasts_its_lease_is_repeated_only_after_its_worker_is_killed(
    servers: RedisServers, tmp_path: Path
) -> None:
    """C2 C7"""
    lease = 4
    service = Service(on_redis(servers), tmp_path, f"test-{uuid.uuid4()}")
    service.publish({"number": 0, "account": "slow", "seconds": 1_000})
    with service.worker(RELIAMQ_WORKER__LEASE=f"{lease}s") as worker:
        wait_until(lambda: service.lines("started") == [0])
        with service.worker(RELIAMQ_WORKER__LEASE=f"{lease}s", SERVICE_HURRY="yes"):
            time.sleep(3 * lease)
            assert service.lines("started") == [0]
            worker.kill()
            with servers.client(servers.primary) as primary:
                states = primary.keys(PartitionKeys("*", 0, "g").state.replace("/0", "/*").replace("%2A", "*"))
                expiry = max(int(primary.hget(state, "until") or 0) for state in states)
                assert 0 < expiry / 1000 <= time.time() + lease
            wait_until(lambda: service.lines("done") == [0])

    assert service.lines("started") == [0, 0]


@pytest.mark.full
async def test_no_message_is_lost_when_the_primary_is_killed_and_restarted(
    breakable: RedisServers, tmp_path: Path, topic: str
) -> None:
    """P1 C1"""
    app = make_app(on_redis(breakable), tmp_path, partitions=4)
    runs = Counter[int]()
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        runs[order.number] += 1

    async with app, running_worker(app):
        for round_number in range(2):
            first = round_number * 300
            publishing_orders = asyncio.create_task(publish(app, topic, range(first, first + 300), accounts=20))
            await asyncio.sleep(0.05)
            await anyio.to_thread.run_sync(breakable.primary.kill)
            await anyio.to_thread.run_sync(breakable.start)
            await publishing_orders
        await eventually(lambda: len(runs) == 600)


# --- Retention ------------------------------------------------------------------------------------------------------


async def test_entries_that_an_external_group_has_not_acknowledged_are_not_trimmed(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C9: the group is older than the topic's declaration, and is not registered with reliamq."""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.1})
    topic = f"test-{uuid.uuid4()}"
    stream = stream_of(topic, 0)
    with servers.client(servers.primary) as primary:
        for number in range(300):
            primary.xadd(stream, {"data": str(number)})
        primary.xgroup_create(stream, "external", "0")
        primary.xreadgroup("external", "external-consumer", {stream: ">"}, count=100)  # and acknowledges none
        async with open_storage(settings) as storage:
            await storage.declare([TopicSpec(topic, (GroupSpec("g"),), retention=timedelta(0))])
        assert len(await drain(settings, topic, 300)) == 300
        assert (primary.xlen(stream), primary.xpending(stream, "external")["pending"]) == (300, 100)


async def test_entries_are_trimmed_only_after_a_stalled_group_has_consumed_them(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C9"""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.2})
    topic = await declare(settings, "g", "stalled", retention=timedelta(0))
    stream = stream_of(topic, 0)
    with servers.client(servers.primary) as primary:
        async with publishing(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as consumer:

            async def publish_and_consume(first: int) -> None:
                batch = [make_message(topic, f"{n}", f"{n}") for n in range(first, first + 1_000)]
                assert set(await outcomes_of(publisher, batch)) == {"confirmed"}
                await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1_000)])

            await publish_and_consume(0)
            await anyio.sleep(0.8)  # several trim intervals
            assert primary.xlen(stream) == 1_000, "the other group has not consumed them"
            assert len(await drain_group(settings, topic, "stalled", 1_000)) == 1_000
            for first in range(1_000, 4_000, 1_000):
                await publish_and_consume(first)
                assert len(await drain_group(settings, topic, "stalled", 1_000)) == 1_000
            await poll_until(consumer, lambda: primary.xlen(stream) <= 200)


@pytest.mark.parametrize("last_read", ["0-0", "86400000-0"])
async def test_the_warning_of_a_stalled_group_has_the_time_of_its_oldest_unread_entry(
    servers: RedisServers, settings: RedisSettings, last_read: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The time at which the group last read says nothing about how long an entry has waited."""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.1})
    topic = await declare(settings, "g", "stalled", retention=timedelta(0))
    stream = stream_of(topic, 0)
    with servers.client(servers.primary) as primary:
        primary.xadd(stream, {"data": "unread"}, id="1000000000000-0")
        primary.xgroup_setid(stream, "stalled", last_read)

    warning = f"topic '{topic}': group 'stalled' has not acknowledged an entry from"
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])
        await poll_until(consumer, lambda: warning in caplog.text)

    assert f"{warning} 2001-09-09 01:46:40" in caplog.text


async def test_unlimited_retention_keeps_acknowledged_entries(servers: RedisServers, settings: RedisSettings) -> None:
    """C9: groups that are declared later receive them."""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.2})
    topic = await declare(settings, "g", retention=timedelta.max)
    async with publishing(settings) as publisher:
        assert set(await outcomes_of(publisher, [make_message(topic, f"{n}") for n in range(500)])) == {"confirmed"}
    assert len(await drain_group(settings, topic, "g", 500)) == 500
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        assert not await consumer.receive(1, max_bytes=1, wait=timedelta(seconds=0.8))
    with servers.client(servers.primary) as primary:
        assert primary.xlen(stream_of(topic, 0)) == 500


async def drain_group(settings: RedisSettings, topic: str, group: str, count: int) -> list[bytes]:
    async with open_subscription(settings, topic, group, LEASE) as consumer:
        deliveries = await receive(consumer, count)
        await consumer.settle([Ack(delivery) for delivery in deliveries])
    return [delivery.message.body for delivery in deliveries]
