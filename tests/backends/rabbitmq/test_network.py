"""The network fails between a client and its cluster, or a node freezes or sounds an alarm: nothing is lost, nobody
hangs (P2 P5 C1).
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff
from reliamq.database import open_engine
from reliamq.parts.closing import end_tasks
from reliamq.publishing import ConfirmingPublisher
from reliamq.spi import Ack, BrokerUnavailable, Delivery, InDoubt, Subscription
from reliamq_rabbitmq.catalog.topology import open_topology
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings, read_settings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, open_connection, temporary_channel
from reliamq_rabbitmq.wire.servers import order_servers
from tests.backends.rabbitmq.conftest import LANES, bodies, drain, message, on_rabbitmq
from tests.backends.rabbitmq.test_publishing import outcome_of, outcomes_of
from tests.support.broker_app import Order, make_app, publish, running_worker
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.tiers import soak
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
def proxies(rabbitmq: RabbitmqCluster) -> Iterator[Sequence[Proxy]]:
    """One before each node."""
    with ExitStack() as stack:
        yield [stack.enter_context(Proxy(ports.proxied, ports.plain)) for ports in rabbitmq.ports]


@pytest.fixture
def proxied(rabbitmq: RabbitmqCluster) -> RabbitmqSettings:
    wanted = {"request_timeout_seconds": 3, "lanes": LANES, "heartbeat_seconds": 1}
    return read_settings(rabbitmq.proxied_url, wanted)


@asynccontextmanager
async def publishing(settings: RabbitmqSettings) -> AsyncIterator[ConfirmingPublisher]:
    async with open_publisher(settings) as sender, anyio.create_task_group() as tasks:
        publisher = ConfirmingPublisher(sender)
        tasks.start_soon(publisher.run)
        yield publisher
        tasks.cancel_scope.cancel()


def break_connections(proxies: Sequence[Proxy], how: str) -> None:
    for proxy in proxies:
        match how:
            case "closed":
                proxy.cut()
            case "half a frame":
                proxy.cut_after(5)
            case "blackholed":
                proxy.blackhole()
            case "answers lost":
                proxy.drop("down")


@pytest.mark.parametrize("how", ["closed", "half a frame", "blackholed", "answers lost"])
async def test_five_hundred_callers_have_outcomes_in_time_when_the_connection_breaks_and_repeating_stores_all(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str, how: str
) -> None:
    """P2 P4"""
    messages = [message(topic, f"{number}", f"key {number % 20}") for number in range(500)]
    async with publishing(proxied) as publisher:
        await outcome_of(publisher, message(topic, "first"))
        calls = asyncio.create_task(outcomes_of(publisher, messages, timedelta(seconds=3)))
        await asyncio.sleep(0.01)
        break_connections(proxies, how)
        began = time.monotonic()
        outcomes = await calls
        assert time.monotonic() - began < 9
        assert set(outcomes) <= {"confirmed", "Unconfirmed", "Rejected"}

        for proxy in proxies:
            proxy.heal()
        open_ones = [one for one, outcome in zip(messages, outcomes, strict=True) if outcome != "confirmed"]
        assert set(await outcomes_of(publisher, open_ones, timedelta(seconds=30))) <= {"confirmed"}

    stored = await drain(settings, topic, 501)
    assert set(bodies(stored)) == {b"first", *(f"{number}".encode() for number in range(500))}
    assert len({one.id for one in stored}) == 501


async def test_keys_stay_in_order_while_connections_are_cut_again_and_again(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """P5"""
    async with publishing(proxied) as publisher:
        for wave in range(25):
            if wave % 3 == 1:
                for proxy in proxies:
                    proxy.cut_after(7 * wave % 60)
            batch = [message(topic, f"{wave:02}-{each}", f"key {each}") for each in range(8)]
            assert set(await outcomes_of(publisher, batch, timedelta(seconds=30))) == {"confirmed"}

    stored = await drain(settings, topic, 200)
    for each in range(8):
        came = [one.body for one in stored if one.key == f"key {each}".encode()]
        assert list(dict.fromkeys(came)) == [f"{wave:02}-{each}".encode() for wave in range(25)]


@pytest.mark.soak
async def test_a_worker_whose_connections_are_cut_or_go_silent_has_each_effect_once(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], tmp_path: Path, topic: str
) -> None:
    """C1 C2 I2"""
    options = {"heartbeat_seconds": 1, "request_timeout_seconds": 3}
    near = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=LANES)
    distant = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=LANES, url=rabbitmq.proxied_url, **options)
    near.topic(topic, Order, key=lambda order: order.account)
    orders = distant.topic(topic, Order, key=lambda order: order.account)

    @distant.handler(orders, group="g", effects="transaction", concurrency=4)
    async def apply(order: Order, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO effects (number) VALUES (:number)"), {"number": order.number})

    async with distant, near, open_engine(distant.settings.database or "") as engine:
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TABLE effects (id INTEGER PRIMARY KEY, number INTEGER)"))

        async def numbers() -> list[int]:
            async with engine.connect() as connection:
                return [row[0] for row in await connection.execute(text("SELECT number FROM effects"))]

        async with running_worker(distant):
            for wave, how in enumerate(["closed", "half a frame", "blackholed", "answers lost"]):
                await publish(near, topic, range(wave * 100, wave * 100 + 100), accounts=10)
                while len(await numbers()) < wave * 100 + 20:
                    await anyio.sleep(0.02)
                break_connections(proxies, how)
                await anyio.sleep(5 if how in ("blackholed", "answers lost") else 0.1)
                for proxy in proxies:
                    proxy.heal()
            with anyio.fail_after(60):
                while len(await numbers()) < 400:
                    await anyio.sleep(0.1)
        assert Counter(await numbers()) == Counter(range(400))


async def test_a_member_that_loses_its_connection_again_and_again_has_not_died_over_its_message(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """C4: three restarted nodes made a dead letter of what a slow handler worked on.  Who really goes does count."""
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "slow")) == "confirmed"
    async with open_subscription(proxied, topic, "g", timedelta(minutes=10)) as member:
        for _ in range(4):
            one = await take_one(member)
            assert one.crashes == 0
            assert await member.begin([one])
            break_connections(proxies, "closed")
        for proxy in proxies:
            proxy.refuse()

    async with open_subscription(settings, topic, "g", timedelta(minutes=10)) as member:
        one = await take_one(member)
        assert (one.crashes, one.failures) == (1, 0)
        assert not await member.settle([Ack(one)])


async def test_a_member_that_loses_its_connection_finds_its_lanes_again(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """C4: others would take what it had begun for what it died of."""
    async with (
        open_subscription(proxied, topic, "g", timedelta(minutes=10)) as member,
        open_subscription(settings, topic, "g", timedelta(minutes=10)) as other,
    ):
        for _ in range(8):  # until each has its share
            assert await take([member, other]) == [[], []]
        async with publishing(settings) as publisher:
            messages = [message(topic, f"{number}", f"key {number}") for number in range(20)]
            assert set(await outcomes_of(publisher, messages, timedelta(seconds=30))) == {"confirmed"}
        held = await take([member, other], 20)
        assert all(held)

        for _ in range(3):
            assert len(await member.begin(held[0])) == len(held[0])
            break_connections(proxies, "closed")
            again = await take([member, other], len(held[0]))
            assert [len(one) for one in again] == [len(held[0]), 0]
            assert {one.crashes for one in again[0]} == {0}
            held = again


async def test_a_handler_that_stops_the_whole_process_for_longer_than_heartbeats_may_fail_counts_as_a_crash(
    settings: RabbitmqSettings, topic: str
) -> None:
    """C4: else it would do so for ever, and to all that its neighbours do."""
    quick = settings.model_copy(update={"heartbeat_seconds": 1})
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "blocks")) == "confirmed"
    async with open_subscription(quick, topic, "g", timedelta(minutes=10)) as member:
        one = await take_one(member)
        assert await member.begin([one])
        time.sleep(6)  # noqa: ASYNC251  # as a careless handler does
        assert (await take_one(member)).crashes == 1


async def test_a_worker_is_not_ready_while_the_broker_is_silent_although_its_connections_are_open(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.INTERVAL_SECONDS", 0.5)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.TIMEOUT_SECONDS", 2)
    # Neither a heartbeat nor a request times out during this test
    patient = read_settings(rabbitmq.proxied_url, {"heartbeat_seconds": 600, "request_timeout_seconds": 300})

    async with open_subscription(patient, topic, "g", timedelta(minutes=10)) as member:
        receiving = asyncio.create_task(take_one(member))
        await eventually(lambda: member.joined)

        break_connections(proxies, "blackholed")
        await eventually(lambda: not member.joined, 20)

        for proxy in proxies:
            proxy.heal()
        await eventually(lambda: member.joined)
        await end_tasks({receiving})


@pytest.fixture
def servers_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients try the first server first, unless they avoid it."""
    monkeypatch.setattr("reliamq_rabbitmq.wire.servers.random", SimpleNamespace(sample=lambda servers, _: servers))
    monkeypatch.setattr("reliamq_rabbitmq.wire.servers._avoided_until", {})


@pytest.mark.usefixtures("servers_in_order")
async def test_a_worker_leaves_a_node_that_does_not_serve_it_without_waiting_for_heartbeats(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Like a node on the minority side of a partition, which keeps its connections open."""
    monkeypatch.setattr("reliamq_rabbitmq.consuming.membership.ELECTION_SECONDS", 0)
    monkeypatch.setattr("reliamq_rabbitmq.wire.connection.STAGGER_SECONDS", 600)
    patient = read_settings(rabbitmq.proxied_url, {"heartbeat_seconds": 600, "request_timeout_seconds": 5})

    async with open_subscription(patient, topic, "g", timedelta(minutes=10)) as member:
        receiving = asyncio.create_task(take_one(member))
        await eventually(lambda: member.joined and proxies[0].connections == 2, 30)

        proxies[0].blackhole()
        await eventually(lambda: member.joined and proxies[1].connections == 2, 50)
        await end_tasks({receiving})


@pytest.mark.usefixtures("servers_in_order")
async def test_a_publisher_does_not_return_to_a_node_that_confirmed_nothing(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.wire.connection.STAGGER_SECONDS", 600)
    patient = read_settings(rabbitmq.proxied_url, {"heartbeat_seconds": 600, "request_timeout_seconds": 300})

    async with publishing(patient) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"

        monkeypatch.setattr("reliamq_rabbitmq.wire.channel.SILENT_SECONDS", 2)
        proxies[0].blackhole()
        assert await outcomes_of(publisher, [message(topic, "after")], timedelta(seconds=60)) == ["confirmed"]

    assert order_servers(patient.servers)[-1] == patient.servers[0]


async def take(members: Sequence[Subscription], count: int = 0) -> list[list[Delivery]]:
    """What each receives, until there are so many.  Whoever receives asks again while there is no connection."""

    async def receive(member: Subscription) -> Sequence[Delivery]:
        try:
            return await member.receive(100, max_bytes=1 << 20, wait=timedelta(seconds=0.5))
        except BrokerUnavailable:
            await anyio.sleep(0.1)
            return ()

    taken: list[list[Delivery]] = [[] for _ in members]
    with anyio.fail_after(60):
        while True:
            for each, came in zip(taken, await asyncio.gather(*map(receive, members)), strict=True):
                each += came
            if sum(map(len, taken)) >= count:
                return taken


async def take_one(member: Subscription) -> Delivery:
    """The next one."""
    ((one,),) = await take([member], 1)
    return one


async def test_while_nobody_answers_a_publisher_cannot_be_opened_and_says_where(
    proxied: RabbitmqSettings, proxies: Sequence[Proxy]
) -> None:
    for proxy in proxies:
        proxy.refuse()
    with pytest.raises(BrokerUnavailable) as refused:
        async with open_publisher(proxied):
            pass

    assert all(server in str(refused.value) for server in proxied.servers)
    for proxy in proxies:
        proxy.heal()


async def test_a_server_that_accepts_and_never_answers_is_given_up(
    proxied: RabbitmqSettings, proxies: Sequence[Proxy]
) -> None:
    for proxy in proxies:
        proxy.blackhole()
    began = time.monotonic()
    with pytest.raises(BrokerUnavailable):
        async with open_publisher(proxied.model_copy(update={"request_timeout_seconds": 1})):
            pass
    assert time.monotonic() - began < 3 * 1 + 2


@pytest.mark.usefixtures("servers_in_order")
async def test_a_silent_server_does_not_delay_connecting_to_the_others(settings: RabbitmqSettings) -> None:
    # Not a proxy: behind it, RabbitMQ would end the handshake after 10 s
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.fail_after(30):
        servers = (f"127.0.0.1:{silent.getsockname()[1]}", *settings.servers)
        patient = settings.model_copy(update={"servers": servers, "request_timeout_seconds": 300})

        async with open_connection(patient, "test") as connection:
            assert connection.is_opened


async def test_cancelling_an_opening_leaves_no_connection(
    rabbitmq: RabbitmqCluster, proxied: RabbitmqSettings, proxies: Sequence[Proxy]
) -> None:
    for proxy in proxies:
        proxy.delay(0.05)
    for milliseconds in range(0, 500, 50):
        with anyio.move_on_after(milliseconds / 1000):
            async with open_publisher(proxied):
                pass
    for proxy in proxies:
        proxy.heal()
    await eventually(lambda: all(proxy.connections == 0 for proxy in proxies), seconds=10)


# --- alarms -----------------------------------------------------------------------------------------------------------

WATERMARKS = {
    "memory": ('vm_memory_monitor, set_vm_memory_high_watermark, [{absolute, "%s"}]', "1MB", "2GB"),
    "disk": ('rabbit_disk_monitor, set_disk_free_limit, ["%s"]', "100000GB", "50MB"),
}


@asynccontextmanager
async def alarm(cluster: RabbitmqCluster, kind: str) -> AsyncIterator[None]:
    """On every node, by watermarks that it is beyond."""
    setting, beyond, usual = WATERMARKS[kind]
    try:
        cluster.evaluate(f"rpc:multicall({setting % beyond})")
        yield
    finally:
        cluster.evaluate(f"rpc:multicall({setting % usual})")


@pytest.mark.parametrize("kind", ["memory", *soak("disk")])
async def test_while_an_alarm_is_on_publishers_wait_and_end_unconfirmed_and_after_it_all_flows(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, kind: str
) -> None:
    """P2 P6"""
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"
        during = [message(topic, f"during {number}", f"k{number}") for number in range(20)]
        async with alarm(rabbitmq, kind):
            for wave in (during[:10], during[10:]):
                began = time.monotonic()
                outcomes = await outcomes_of(publisher, wave, timedelta(seconds=3))
                assert time.monotonic() - began < 9
                assert set(outcomes) == {"Unconfirmed"}
        after = [message(topic, "after"), *during]
        assert set(await outcomes_of(publisher, after, timedelta(seconds=30))) == {"confirmed"}

    stored = await drain(settings, topic, 22)
    assert len({one.id for one in stored}) == 22


async def test_a_declaration_on_a_blocked_connection_times_out_and_succeeds_after_the_alarm(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    async def declare(connection: Connection, seconds: float) -> None:
        timed = settings.model_copy(update={"request_timeout_seconds": seconds})
        async with open_topology(connection, timed) as topology:
            await topology.declare_topic(topic)

    async with open_connection(settings, "test") as connection, temporary_channel(connection, settings) as channel:
        async with alarm(rabbitmq, "memory"):
            with anyio.fail_after(30):
                while not await channel.is_blocked():  # the broker only blocks connections that publish
                    await channel.basic_publish(b"", routing_key=f"{topic}/unroutable")
                    await asyncio.sleep(0.1)

            with anyio.fail_after(30), pytest.raises(TimeoutError):
                await declare(connection, 0.5)

        await declare(connection, 30)


@pytest.mark.soak
async def test_while_an_alarm_is_on_workers_work_off_what_is_there_also_those_that_start_in_it(
    rabbitmq: RabbitmqCluster, tmp_path: Path, topic: str
) -> None:
    """C1: who publishes is not read by the broker, who acknowledges must be, or the alarm would never end."""
    app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=LANES)
    orders = app.topic(topic, Order, key=lambda order: order.account)
    runs, failed = Counter[int](), set[int]()
    hurry = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=4, retry=Backoff(first=timedelta(seconds=0.1)))
    async def handle(order: Order) -> None:
        if order.number % 10 == 3 and order.number not in failed:
            failed.add(order.number)
            raise ValueError("once")
        runs[order.number] += 1
        with anyio.move_on_after(0.2):
            await hurry.wait()

    async with app:
        await publish(app, topic, range(200), accounts=20)
        async with alarm(rabbitmq, "memory"):
            async with running_worker(app):
                await eventually(lambda: len(runs) >= 20)
                hurry.set()
                await eventually(lambda: len(runs) >= 100)
            async with running_worker(app):
                await eventually(lambda: len(runs) == 200)
                await anyio.sleep(1)  # they are acknowledged
        async with running_worker(app):
            await publish(app, topic, range(200, 220), accounts=20)
            await eventually(lambda: len(runs) == 220)

    assert [number for number, times in runs.items() if times > 1] == []
    assert len(failed) == 22


@pytest.mark.soak
async def test_a_node_that_freezes_costs_a_heartbeat_and_no_message(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """P2"""
    quick = settings.model_copy(update={"heartbeat_seconds": 1, "request_timeout_seconds": 3.0})
    async with publishing(quick) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"
        node = breakable_rabbitmq.nodes[1]
        node.pause()
        try:
            outcomes = await outcomes_of(
                publisher, [message(topic, f"{number}", f"k{number}") for number in range(40)], timedelta(seconds=90)
            )
        finally:
            node.resume()
        assert set(outcomes) == {"confirmed"}

    stored = await drain(settings, topic, 41)
    assert len({one.id for one in stored}) == 41


async def test_a_message_in_doubt_is_in_doubt_and_not_rejected(
    proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """P2: it may be stored."""
    async with open_publisher(proxied) as publisher:
        await publisher.send([message(topic, "first")], deadline=time.monotonic() + 5)
        for proxy in proxies:
            proxy.drop("down")
        (outcome,) = await publisher.send([message(topic, "second")], deadline=time.monotonic() + 1)
        assert isinstance(outcome, InDoubt)
        for proxy in proxies:
            proxy.heal()


# --- who is cancelled -------------------------------------------------------------------------------------------------


async def test_who_is_cancelled_just_when_the_broker_refuses_hears_of_the_cancellation(
    settings: RabbitmqSettings,
) -> None:
    """The client raises the refusal then: a member that was stopped while it joined went on, and its end never came."""
    turns, is_late = 0, False
    while not is_late:
        async with open_connection(settings, "test") as connection, temporary_channel(connection, settings) as channel:
            asking = asyncio.ensure_future(await_reply(channel.exchange_declare("not there", passive=True), 10))
            while channel.lost is None:
                await asyncio.sleep(0)
            for _ in range(turns):  # of the event loop, since the refusal came
                await asyncio.sleep(0)
            is_late = not asking.cancel()
            await asyncio.wait({asking})
            assert asking.cancelled() or is_late, turns
            turns += 1
