"""Safe arrival on real servers: what only Redis can do to a member (C1, C2, C9, C11)."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import Ack, BrokerUnavailable, Delivery, GroupSpec, Retry, TopicSpec
from reliamq_redis.catalog.names import ShareKeys, stream_of
from reliamq_redis.consuming.share import StreamShare
from reliamq_redis.consuming.subscription import RedisSubscription, open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings
from reliamq_redis.storage.storage import open_storage
from tests.backends.redis.steps import LEASE, bodies, declare, drain, message, outcomes_of, publishing, soon
from tests.support.broker_app import Order, Service, make_app, publish, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio

# --- what vanished ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["everything", "a stream", "a group"])
async def test_what_vanishes_under_a_worker_is_told_and_made_again_and_work_goes_on(
    servers: RedisServers, tmp_path: Path, topic: str, what: str, caplog: pytest.LogCaptureFixture
) -> None:
    """S1 C9: the group begins with the first entry that is there, never behind the last."""
    app = make_app(on_redis(servers), tmp_path, partitions=1)
    runs, group = Counter[int](), "g"
    orders = app.topic(topic + what[-1], Order, key=lambda order: order.account)

    @app.handler(orders, group=group, effects="repeatable")
    async def handle(order: Order) -> None:
        runs[order.number] += 1

    async with app, running_worker(app):
        await publish(app, orders.name, range(20), accounts=5)
        await eventually(lambda: len(runs) == 20)
        await anyio.sleep(0.3)
        with servers.client(servers.primary) as primary:
            match what:
                case "everything":
                    primary.flushall()
                case "a stream":
                    primary.delete(stream_of(orders.name, 0))
                case "a group":
                    primary.xgroup_destroy(stream_of(orders.name, 0), group)
            await eventually(lambda: "reliamq outbox replay" in caplog.text)

            # The loss is reported first. Until the group is declared again, a message is rejected as unroutable.
            stream = stream_of(orders.name, 0)
            await eventually(lambda: bool(primary.exists(stream) and primary.xinfo_groups(stream)))

        await publish(app, orders.name, range(20, 40), accounts=5)
        await eventually(lambda: len(runs) == 40)

    assert any(one.levelno == logging.ERROR and "reliamq outbox replay" in one.message for one in caplog.records)


async def test_a_position_that_falls_back_is_told(
    servers: RedisServers, settings: RedisSettings, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens after a failover to a replica that lacked confirmed messages."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as member:
        await publisher.send([message(topic, f"{number}") for number in range(5)], deadline=soon())
        taken: list[Delivery] = []
        while len(taken) < 5:
            taken += await member.receive(5, max_bytes=1 << 30, wait=timedelta(seconds=5))
        await member.settle([Ack(one) for one in taken])
        with servers.client(servers.primary) as primary:
            primary.xgroup_setid(stream_of(topic, 0), "g", "0-1")
        again = await member.receive(5, max_bytes=1 << 30, wait=timedelta(seconds=20))
        assert again, "what the group has by its position comes again"
    assert any("fell back" in one.message for one in caplog.records)


async def test_a_lane_with_a_backlog_that_has_not_started_changes_hands_at_once(settings: RedisSettings) -> None:
    """C2 C4: nobody has died, and nobody waits for the end of a lease."""
    settings = settings.model_copy(update={"lanes": 2})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as member:
        await publisher.send([message(topic, f"{n}", f"key {n}") for n in range(100)], deadline=soon())
        taken: list[Delivery] = []
        while len(taken) < 100:
            taken += await member.receive(100, max_bytes=1 << 30, wait=timedelta(seconds=20))
        async with open_subscription(settings, topic, "g", LEASE) as other:
            came = await other.receive(100, max_bytes=1 << 30, wait=LEASE / 2)
        assert came
        assert not any(delivery.redelivered for delivery in came)


async def test_somebody_who_read_for_the_group_leaves_no_lane_without_rest(
    servers: RedisServers, settings: RedisSettings
) -> None:
    topic = await declare(settings.model_copy(update={"lanes": 1}), "g")

    def fetches() -> int:
        with servers.client(servers.primary) as primary:
            return int(primary.info("commandstats")["cmdstat_xreadgroup"]["calls"])

    async with open_subscription(settings, topic, "g", LEASE) as member:
        assert not await member.receive(1, max_bytes=100, wait=timedelta(seconds=2))
        with servers.client(servers.primary) as primary, primary.pipeline(transaction=True) as at_once:
            stream = stream_of(topic, 0)
            at_once.xadd(stream, {"data": "x"}, id="9999999999999-1")
            at_once.xreadgroup("g", "somebody", {stream: ">"})
            at_once.xack(stream, "g", "9999999999999-1")
            at_once.execute()
        before = fetches()
        assert not await member.receive(1, max_bytes=100, wait=timedelta(seconds=2))
    assert 0 < fetches() - before < 20


async def test_a_member_does_not_leave_while_its_acknowledgement_is_not_answered(
    settings: RedisSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C2: nobody receives meanwhile, as when all that a worker may hold is being settled."""
    settings = settings.model_copy(update={"lanes": 1})
    topic, write = await declare(settings, "g"), RedisSubscription.write

    async def answered_late(self: RedisSubscription, shares: Collection[StreamShare]) -> Collection[StreamShare]:
        await asyncio.sleep(3.5)
        return await write(self, shares)

    async with open_publisher(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as member:
        await publisher.send([message(topic, "once")], deadline=soon())
        taken = await member.receive(5, max_bytes=1 << 30, wait=timedelta(seconds=20))
        monkeypatch.setattr(RedisSubscription, "write", answered_late)

        assert await member.settle([Ack(one) for one in taken]) == []
        assert not any(share.retiring for share in member._membership.shares.values()), "it leaves"


async def test_entries_that_somebody_removed_are_told_and_hold_nobody_up(
    servers: RedisServers, settings: RedisSettings, caplog: pytest.LogCaptureFixture
) -> None:
    """C11: a pending entry that was trimmed comes back without fields."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, f"{number}") for number in range(4)], deadline=soon())
        async with open_subscription(settings, topic, "g", LEASE) as member:
            assert await member.receive(4, max_bytes=1 << 30, wait=timedelta(seconds=10))
        with servers.client(servers.primary) as primary:
            primary.xtrim(stream_of(topic, 0), maxlen=1, approximate=False)
        assert bodies(await drain(settings, topic, 1)) == {b"3": 1}
        assert sum("before it was handled" in one.message for one in caplog.records) == 3
        await publisher.send([message(topic, "next")], deadline=soon())
    assert bodies(await drain(settings, topic, 1)) == {b"next": 1}


async def test_large_messages_come_also_where_one_answer_with_many_of_them_would_come_too_late(
    servers: RedisServers, settings: RedisSettings, proxied: RedisSettings
) -> None:
    """C10: they were asked for again and again, more each time, and none ever came."""
    topic = await declare(settings.model_copy(update={"lanes": 1}), "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, f"{n:200000}", f"{n}") for n in range(20)], deadline=soon())
    ports, came = servers.ports[servers.primary], list[Delivery]()
    with Proxy(ports.proxied, ports.plain) as proxy:
        proxy.delay(0.05)  # 64 KiB each time
        async with open_subscription(proxied, topic, "g", LEASE) as member:
            with anyio.fail_after(60):
                while len(came) < 20:
                    with suppress(BrokerUnavailable):
                        came += await member.receive(30, max_bytes=1 << 30, wait=timedelta(seconds=1))
            assert not await member.settle([Ack(one) for one in came])


async def test_a_long_run_of_entries_for_another_group_does_not_pile_up(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C10: if the worker died, whoever came next would have to read them all at once."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g", "other")
    async with open_publisher(settings) as publisher:
        for _ in range(5):
            passed = [message(topic, "replay", only_group="other") for _ in range(1_000)]
            await publisher.send(passed, deadline=soon())
        await publisher.send([message(topic, "last")], deadline=soon())
    pending = [0]
    async with open_subscription(settings, topic, "g", LEASE) as member:
        receiving = asyncio.ensure_future(member.receive(1, max_bytes=1 << 30, wait=LEASE))
        with servers.client(servers.primary) as primary:
            while not receiving.done():
                pending.append(primary.xpending(stream_of(topic, 0), "g")["pending"])
                await anyio.sleep(0.001)
        assert bodies([one.message for one in await receiving]) == {b"last": 1}

    assert 0 < max(pending) <= 1_000


async def test_what_nobody_of_ours_wrote_is_delivered_as_it_is(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """C11"""
    with servers.client(servers.primary) as primary:
        primary.xadd(stream_of(topic, 0), {"data": b"\xff", "colour": "red"})
        primary.xadd(stream_of(topic, 1), {b"\xfe": b"\xff"})
    stored = await drain(settings, topic, 2)

    assert bodies(stored) == {b"\xff": 1, b"": 1}
    assert {"data": "\\xff", "colour": "red"} in [dict(one.headers) for one in stored]


# --- who died -----------------------------------------------------------------------------------------------------


async def test_a_handler_that_stops_the_whole_process_for_longer_than_its_lanes_are_leased_counts_as_a_crash(
    settings: RedisSettings,
) -> None:
    """C4: its failure comes too late to be stored, and the message would be tried for ever."""
    lease, topic = timedelta(seconds=3), await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "blocks")], deadline=soon())
    async with open_subscription(settings, topic, "g", lease) as member:
        for crashes in range(2):
            taken: Sequence[Delivery] = ()
            while not taken:
                with suppress(BrokerUnavailable):
                    taken = await member.receive(1, max_bytes=1 << 30, wait=lease)
            assert taken[0].crashes == crashes
            assert await member.begin(taken)
            time.sleep(3.5)  # noqa: ASYNC251  # as a careless handler does
            assert await member.settle([Retry(taken[0], timedelta())]), "too late"


async def test_a_member_that_lost_its_lane_changes_nothing_in_it(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C12: the share has another token by then."""
    settings = settings.model_copy(update={"lanes": 1, "member_timeout_seconds": 3})
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "contested")], deadline=soon())
    async with open_subscription(settings, topic, "g", LEASE) as late:
        (stale,) = await late.receive(1, max_bytes=1 << 30, wait=timedelta(seconds=10))
        with servers.client(servers.primary) as primary:
            primary.hincrby(ShareKeys(topic, 0, "g").state, "token", 1)  # as whoever takes it does
        assert list(await late.settle([Ack(stale)])) == [Ack(stale)]
    assert bodies(await drain(settings, topic, 1)) == {b"contested": 1}


@pytest.mark.soak
def test_a_handler_at_three_times_its_lease_runs_once_and_again_soon_after_its_worker_was_killed(
    servers: RedisServers, tmp_path: Path
) -> None:
    """C2 C7"""
    lease, service = 4, Service(on_redis(servers), tmp_path, f"test-{uuid.uuid4()}")
    service.publish({"number": 0, "account": "slow", "seconds": 1_000})
    with service.worker(RELIAMQ_WORKER__LEASE=f"{lease}s") as worker:
        wait_until(lambda: service.lines("started") == [0])
        with service.worker(RELIAMQ_WORKER__LEASE=f"{lease}s", SERVICE_HURRY="yes"):
            time.sleep(3 * lease)
            assert service.lines("started") == [0]
            worker.kill()
            killed_at = time.monotonic()
            wait_until(lambda: service.lines("done") == [0])
            assert time.monotonic() - killed_at < lease + 20  # a member that left the lease out has 30 s

    assert service.lines("started") == [0, 0]


async def test_a_primary_that_is_killed_and_started_again_costs_no_effect(
    whole: RedisServers, tmp_path: Path, topic: str
) -> None:
    """P1 C1"""
    app = make_app(on_redis(whole), tmp_path, partitions=4)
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
            await anyio.to_thread.run_sync(whole.primary.kill)
            await anyio.to_thread.run_sync(whole.start)
            await publishing_orders
        await eventually(lambda: len(runs) == 600)


# --- what is kept -------------------------------------------------------------------------------------------------


async def test_what_the_group_of_another_program_has_not_finished_is_never_removed(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C9: the group was there before the topic was declared, and nobody told reliamq of it."""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.1})
    topic = f"test-{uuid.uuid4()}"
    stream = stream_of(topic, 0)
    with servers.client(servers.primary) as primary:
        for number in range(300):
            primary.xadd(stream, {"data": str(number)})
        primary.xgroup_create(stream, "theirs", "0")
        primary.xreadgroup("theirs", "somebody", {stream: ">"}, count=100)  # and acknowledges none
        async with open_storage(settings) as storage:
            await storage.declare([TopicSpec(topic, (GroupSpec("g"),), retention=timedelta(0))])
        assert len(await drain(settings, topic, 300)) == 300
        assert (primary.xlen(stream), primary.xpending(stream, "theirs")["pending"]) == (300, 100)


async def test_a_group_that_stands_still_keeps_its_entries_and_without_it_the_stream_stays_small(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C9"""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.2})
    topic = await declare(settings, "g", "still", retention=timedelta(0))
    stream = stream_of(topic, 0)
    with servers.client(servers.primary) as primary:
        async with publishing(settings) as publisher, open_subscription(settings, topic, "g", LEASE) as member:

            async def flow(first: int) -> None:
                batch = [message(topic, f"{n}", f"{n}") for n in range(first, first + 1_000)]
                assert set(await outcomes_of(publisher, batch)) == {"confirmed"}
                left = 1_000
                while left:
                    came = await member.receive(500, max_bytes=1 << 30, wait=timedelta(seconds=10))
                    await member.settle([Ack(one) for one in came])
                    left -= len(came)

            await flow(0)
            await anyio.sleep(1.5)
            assert primary.xlen(stream) == 1_000, "the other group has not had them"
            assert len(await drain_group(settings, topic, "still", 1_000)) == 1_000
            for first in range(1_000, 4_000, 1_000):
                await flow(first)
                assert len(await drain_group(settings, topic, "still", 1_000)) == 1_000
            with anyio.fail_after(20):
                while primary.xlen(stream) > 200:
                    await member.receive(1, max_bytes=1, wait=timedelta(seconds=0.3))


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
    async with open_subscription(settings, topic, "g", LEASE) as member:
        with anyio.fail_after(60):
            while warning not in caplog.text:
                with suppress(BrokerUnavailable):
                    deliveries = await member.receive(1, max_bytes=1, wait=timedelta(seconds=0.1))
                    await member.settle([Ack(delivery) for delivery in deliveries])

    assert f"{warning} 2001-09-09 01:46:40" in caplog.text


async def test_what_is_to_be_kept_for_ever_is_kept(servers: RedisServers, settings: RedisSettings) -> None:
    """C9: groups that are declared later get it."""
    settings = settings.model_copy(update={"lanes": 1, "trim_interval_seconds": 0.2})
    topic = await declare(settings, "g", retention=timedelta.max)
    async with publishing(settings) as publisher:
        assert set(await outcomes_of(publisher, [message(topic, f"{n}") for n in range(500)])) == {"confirmed"}
    assert len(await drain_group(settings, topic, "g", 500)) == 500
    async with open_subscription(settings, topic, "g", LEASE) as member:
        assert not await member.receive(1, max_bytes=1, wait=timedelta(seconds=1.5))
    with servers.client(servers.primary) as primary:
        assert primary.xlen(stream_of(topic, 0)) == 500


async def drain_group(settings: RedisSettings, topic: str, group: str, count: int) -> list[bytes]:
    taken: list[bytes] = []
    async with open_subscription(settings, topic, group, LEASE) as member:
        while len(taken) < count:
            came = await member.receive(500, max_bytes=1 << 30, wait=timedelta(seconds=10))
            await member.settle([Ack(one) for one in came])
            taken += [one.message.body for one in came]
    return taken
