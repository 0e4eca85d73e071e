"""Network failures, frozen nodes and resource alarms lose no message, and no call hangs (P2 P5 C1)."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff
from reliamq.database import open_engine
from reliamq.parts.closing import end_tasks
from reliamq.spi import Ack, BrokerUnavailable, Confirmation, Delivery, InDoubt, Subscription
from reliamq_rabbitmq.catalog.topology import open_topology
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, new_channel, open_connection, temporary_channel
from reliamq_rabbitmq.wire.servers import order_servers
from tests.backends.rabbitmq.conftest import (
    LEASE,
    PARTITIONS,
    bodies,
    deadline,
    drain,
    message,
    outcome_of,
    outcomes_of,
    publishing,
    settings_for,
)
from tests.support.broker_app import Order, make_app, publish, running_worker
from tests.support.brokers import on_rabbitmq
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.tiers import full, soak
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
def proxies(rabbitmq: RabbitmqCluster) -> Iterator[Sequence[Proxy]]:
    """A proxy in front of each node."""
    with ExitStack() as stack:
        yield [stack.enter_context(Proxy(ports.proxied, ports.plain)) for ports in rabbitmq.ports]


@pytest.fixture
def proxied(rabbitmq: RabbitmqCluster) -> RabbitmqSettings:
    return settings_for(rabbitmq, rabbitmq.proxied_url)


def break_connections(proxies: Sequence[Proxy], how: str) -> None:
    for proxy in proxies:
        match how:
            case "closed":
                proxy.cut()
            case "half a frame":
                proxy.cut_after(5)
            case "blackholed":
                proxy.blackhole()
            case "replies lost":
                proxy.drop("down")


@pytest.mark.parametrize("how", ["closed", *full("half a frame", "blackholed", "replies lost")])
async def test_every_caller_gets_an_outcome_when_the_connection_breaks_and_retrying_stores_all(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str, how: str
) -> None:
    """P2 P4"""
    messages = [message(topic, f"{number}", f"key {number % 20}") for number in range(500)]
    async with publishing(proxied) as publisher:
        await outcome_of(publisher, message(topic, "first"))
        calls = asyncio.create_task(outcomes_of(publisher, messages, timedelta(seconds=3)))
        await asyncio.sleep(0.01)
        break_connections(proxies, how)
        outcomes = await asyncio.wait_for(calls, TIMEOUT_SECONDS)  # while the network is still broken
        assert set(outcomes) <= {"confirmed", "Unconfirmed", "Rejected"}

        for proxy in proxies:
            proxy.heal()
        unconfirmed = [sent for sent, outcome in zip(messages, outcomes, strict=True) if outcome != "confirmed"]
        assert set(await outcomes_of(publisher, unconfirmed)) <= {"confirmed"}

    stored = await drain(settings, topic, 501)
    assert set(bodies(stored)) == {b"first", *(f"{number}".encode() for number in range(500))}
    assert len({incoming.id for incoming in stored}) == 501


async def test_keys_stay_in_order_while_connections_are_cut_repeatedly(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """P5"""
    async with publishing(proxied) as publisher:
        for wave in range(25):
            if wave % 3 == 1:
                for proxy in proxies:
                    proxy.cut_after(7 * wave % 60)
            batch = [message(topic, f"{wave:02}-{key}", f"key {key}") for key in range(8)]
            assert set(await outcomes_of(publisher, batch)) == {"confirmed"}

    stored = await drain(settings, topic, 200)
    for key in range(8):
        received = [incoming.body for incoming in stored if incoming.key == f"key {key}".encode()]
        assert list(dict.fromkeys(received)) == [f"{wave:02}-{key}".encode() for wave in range(25)]


@pytest.mark.soak
async def test_a_worker_whose_connections_are_cut_or_go_silent_has_each_effect_once(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], tmp_path: Path, topic: str
) -> None:
    """C1 C2 I2"""
    options = {"heartbeat_seconds": 1, "request_timeout_seconds": 3}
    direct_app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=PARTITIONS)
    proxied_app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=PARTITIONS, url=rabbitmq.proxied_url, **options)
    direct_app.topic(topic, Order, key=lambda order: order.account)
    orders = proxied_app.topic(topic, Order, key=lambda order: order.account)

    @proxied_app.handler(orders, group="g", effects="transaction", concurrency=4)
    async def apply(order: Order, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO effects (number) VALUES (:number)"), {"number": order.number})

    async with proxied_app, direct_app, open_engine(proxied_app.settings.database or "") as engine:
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TABLE effects (id INTEGER PRIMARY KEY, number INTEGER)"))

        async def numbers() -> list[int]:
            async with engine.connect() as connection:
                return [row[0] for row in await connection.execute(text("SELECT number FROM effects"))]

        async def has_handled(count: int) -> bool:
            return len(await numbers()) >= count

        async with running_worker(proxied_app):
            for wave, how in enumerate(["closed", "half a frame", "blackholed", "replies lost"]):
                await publish(direct_app, topic, range(wave * 100, wave * 100 + 100), accounts=10)
                await eventually(partial(has_handled, wave * 100 + 20))
                break_connections(proxies, how)
                await anyio.sleep(5 if how in ("blackholed", "replies lost") else 0.1)
                for proxy in proxies:
                    proxy.heal()
            await eventually(partial(has_handled, 400))
        assert Counter(await numbers()) == Counter(range(400))


@pytest.mark.full
async def test_a_lost_connection_counts_as_a_crash_only_if_the_consumer_does_not_return(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """C4: otherwise, a rolling restart would dead-letter the message of a slow handler."""
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "slow")) == "confirmed"
    async with open_subscription(proxied, topic, "g", LEASE) as consumer:
        for _ in range(4):
            delivery = await take_one(consumer)
            assert delivery.crashes == 0
            assert await consumer.begin([delivery])
            break_connections(proxies, "closed")
        for proxy in proxies:
            proxy.refuse()

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        delivery = await take_one(consumer)
        assert (delivery.crashes, delivery.failures) == (1, 0)
        assert not await consumer.settle([Ack(delivery)])


@pytest.mark.full
async def test_a_reconnected_consumer_gets_the_same_partitions(
    settings: RabbitmqSettings, proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """C4: another consumer would count the started attempts as crashes."""
    async with (
        open_subscription(proxied, topic, "g", LEASE) as consumer,
        open_subscription(settings, topic, "g", LEASE) as other,
    ):

        async def is_balanced() -> bool:
            assert await take_from_each([consumer, other]) == [[], []]
            return [len(subscription._membership.partitions) for subscription in (consumer, other)] == [1, 1]

        await eventually(is_balanced)
        async with publishing(settings) as publisher:
            messages = [message(topic, f"{number}", f"key {number}") for number in range(20)]
            assert set(await outcomes_of(publisher, messages)) == {"confirmed"}
        held = await take_from_each([consumer, other], 20)
        assert all(held)

        for _ in range(3):
            assert len(await consumer.begin(held[0])) == len(held[0])
            break_connections(proxies, "closed")
            again = await take_from_each([consumer, other], len(held[0]))
            assert [len(deliveries) for deliveries in again] == [len(held[0]), 0]
            assert {delivery.crashes for delivery in again[0]} == {0}
            held = again


@pytest.mark.full
async def test_blocking_the_event_loop_beyond_the_heartbeat_timeout_counts_as_a_crash(
    settings: RabbitmqSettings, topic: str
) -> None:
    """C4: otherwise, the message would stall all handlers of the process forever."""
    short_timeouts = settings.model_copy(update={"heartbeat_seconds": 1})
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "blocks")) == "confirmed"
    async with open_subscription(short_timeouts, topic, "g", LEASE) as consumer:
        delivery = await take_one(consumer)
        assert await consumer.begin([delivery])
        time.sleep(6)  # noqa: ASYNC251  # a blocking handler
        assert (await take_one(consumer)).crashes == 1


@pytest.mark.full
async def test_a_worker_is_not_ready_while_the_broker_is_silent_although_its_connections_are_open(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.INTERVAL_SECONDS", 0.5)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.TIMEOUT_SECONDS", 2)
    # Neither a heartbeat nor a request times out during this test
    long_timeouts = settings_for(rabbitmq, rabbitmq.proxied_url, heartbeat_seconds=600, request_timeout_seconds=300)

    async with open_subscription(long_timeouts, topic, "g", LEASE) as consumer:
        receiving = asyncio.create_task(take_one(consumer))
        await eventually(lambda: consumer.joined)

        break_connections(proxies, "blackholed")
        await eventually(lambda: not consumer.joined)

        for proxy in proxies:
            proxy.heal()
        await eventually(lambda: consumer.joined)
        await end_tasks({receiving})


@pytest.fixture
def servers_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients try the first server first, unless they avoid it."""
    monkeypatch.setattr("reliamq_rabbitmq.wire.servers.random", SimpleNamespace(sample=lambda servers, _: servers))
    monkeypatch.setattr("reliamq_rabbitmq.wire.servers._avoided_until", {})


@pytest.mark.full
@pytest.mark.usefixtures("servers_in_order")
async def test_a_worker_leaves_a_node_that_does_not_serve_it_without_waiting_for_heartbeats(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Like a node on the minority side of a partition, which keeps its connections open."""
    monkeypatch.setattr("reliamq_rabbitmq.consuming.membership.ELECTION_SECONDS", 0)
    monkeypatch.setattr("reliamq_rabbitmq.wire.connection.STAGGER_SECONDS", 600)
    long_timeouts = settings_for(rabbitmq, rabbitmq.proxied_url, heartbeat_seconds=600, request_timeout_seconds=5)

    async with open_subscription(long_timeouts, topic, "g", LEASE) as consumer:
        receiving = asyncio.create_task(take_one(consumer))
        await eventually(lambda: consumer.joined and proxies[0].connections == 2)

        proxies[0].blackhole()
        await eventually(lambda: consumer.joined and proxies[1].connections == 2)
        await end_tasks({receiving})


@pytest.mark.full
@pytest.mark.usefixtures("servers_in_order")
async def test_a_publisher_does_not_return_to_a_node_that_confirmed_nothing(
    rabbitmq: RabbitmqCluster, proxies: Sequence[Proxy], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.wire.connection.STAGGER_SECONDS", 600)
    long_timeouts = settings_for(rabbitmq, rabbitmq.proxied_url, heartbeat_seconds=600, request_timeout_seconds=300)

    async with publishing(long_timeouts) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"

        monkeypatch.setattr("reliamq_rabbitmq.wire.channel.SILENT_SECONDS", 2)
        proxies[0].blackhole()
        assert await outcomes_of(publisher, [message(topic, "after")]) == ["confirmed"]

    assert order_servers(long_timeouts.servers)[-1] == long_timeouts.servers[0]


async def take_from_each(consumers: Sequence[Subscription], count: int = 0) -> list[list[Delivery]]:
    """Return each consumer's deliveries, once there are `count` in total. Connection errors are retried."""

    async def receive(consumer: Subscription) -> Sequence[Delivery]:
        try:
            return await consumer.receive(100, max_bytes=1 << 20, wait=timedelta(seconds=0.5))
        except BrokerUnavailable:
            await anyio.sleep(0.1)
            return ()

    taken: list[list[Delivery]] = [[] for _ in consumers]
    with anyio.fail_after(TIMEOUT_SECONDS):
        while True:
            for deliveries, received in zip(taken, await asyncio.gather(*map(receive, consumers)), strict=True):
                deliveries += received
            if sum(map(len, taken)) >= count:
                return taken


async def take_one(consumer: Subscription) -> Delivery:
    ((delivery,),) = await take_from_each([consumer], 1)
    return delivery


async def test_the_error_for_an_unreachable_cluster_names_every_server(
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


@pytest.mark.full
async def test_connecting_times_out_if_every_node_is_silent(
    proxied: RabbitmqSettings, proxies: Sequence[Proxy]
) -> None:
    for proxy in proxies:
        proxy.blackhole()
    with pytest.raises(BrokerUnavailable):
        async with open_publisher(proxied.model_copy(update={"request_timeout_seconds": 1})):
            pass


@pytest.mark.usefixtures("servers_in_order")
async def test_a_silent_server_does_not_delay_connecting_to_the_others(settings: RabbitmqSettings) -> None:
    # Not a proxy: behind it, RabbitMQ would end the handshake after 10 s
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.fail_after(TIMEOUT_SECONDS):
        servers = (f"127.0.0.1:{silent.getsockname()[1]}", *settings.servers)
        long_timeouts = settings.model_copy(update={"servers": servers, "request_timeout_seconds": 300})

        async with open_connection(long_timeouts, "test") as connection:
            assert connection.is_opened


@pytest.mark.full
async def test_cancelling_a_connection_attempt_leaves_no_connection(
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
    await eventually(lambda: all(proxy.connections == 0 for proxy in proxies))


# --- alarms -----------------------------------------------------------------------------------------------------------

WATERMARKS = {
    "memory": ('vm_memory_monitor, set_vm_memory_high_watermark, [{absolute, "%s"}]', "1MB", "2GB"),
    "disk": ('rabbit_disk_monitor, set_disk_free_limit, ["%s"]', "100000GB", "50MB"),
}


@asynccontextmanager
async def alarm(cluster: RabbitmqCluster, kind: str) -> AsyncIterator[None]:
    """Raise an alarm on every node, by setting a limit that it exceeds."""
    setting, exceeded, normal = WATERMARKS[kind]
    try:
        cluster.evaluate(f"rpc:multicall({setting % exceeded})")
        yield
    finally:
        cluster.evaluate(f"rpc:multicall({setting % normal})")


@pytest.mark.full
@pytest.mark.parametrize("kind", ["memory", *soak("disk")])
async def test_publishing_is_unconfirmed_during_an_alarm_and_resumes_after_it(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, kind: str
) -> None:
    """P2 P6"""
    async with publishing(settings) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"
        during = [message(topic, f"during {number}", f"k{number}") for number in range(20)]
        async with alarm(rabbitmq, kind):
            for wave in (during[:10], during[10:]):
                outcomes = await outcomes_of(publisher, wave, timedelta(seconds=3))
                assert set(outcomes) == {"Unconfirmed"}
        after = [message(topic, "after"), *during]
        assert set(await outcomes_of(publisher, after)) == {"confirmed"}

    stored = await drain(settings, topic, 22)
    assert len({incoming.id for incoming in stored}) == 22


@pytest.mark.full
async def test_a_declaration_on_a_blocked_connection_times_out_and_succeeds_after_the_alarm(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    async def declare(connection: Connection, seconds: float) -> None:
        timed = settings.model_copy(update={"request_timeout_seconds": seconds})
        async with open_topology(connection, timed) as topology:
            await topology.declare_topic(topic)

    async with open_connection(settings, "test") as connection, temporary_channel(connection, settings) as channel:
        async with alarm(rabbitmq, "memory"):

            async def is_blocked() -> bool:  # the broker only blocks connections that publish
                if await channel.is_blocked():
                    return True
                await channel.basic_publish(b"", routing_key=f"{topic}/unroutable")
                return False

            await eventually(is_blocked)

            with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(TimeoutError):
                await declare(connection, 0.5)

        await declare(connection, TIMEOUT_SECONDS)


@pytest.mark.soak
async def test_workers_start_and_drain_the_backlog_during_an_alarm(
    rabbitmq: RabbitmqCluster, tmp_path: Path, topic: str
) -> None:
    """C1: the broker blocks connections that publish. Acknowledgements must still arrive, or the alarm never ends."""
    app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=PARTITIONS)
    orders = app.topic(topic, Order, key=lambda order: order.account)
    runs = Counter[int]()
    failed = set[int]()
    skip_delay = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=4, retry=Backoff(first=timedelta(seconds=0.1)))
    async def handle(order: Order) -> None:
        if order.number % 10 == 3 and order.number not in failed:
            failed.add(order.number)
            raise ValueError("once")
        runs[order.number] += 1
        with anyio.move_on_after(0.2):
            await skip_delay.wait()

    async with app:
        await publish(app, topic, range(200), accounts=20)
        async with alarm(rabbitmq, "memory"):
            async with running_worker(app):
                await eventually(lambda: len(runs) >= 20)
                skip_delay.set()
                await eventually(lambda: len(runs) >= 100)
            async with running_worker(app):
                await eventually(lambda: len(runs) == 200)
                await anyio.sleep(1)  # for the acknowledgements
        async with running_worker(app):
            await publish(app, topic, range(200, 220), accounts=20)
            await eventually(lambda: len(runs) == 220)

    assert [number for number, times in runs.items() if times > 1] == []
    assert len(failed) == 22


@pytest.mark.soak
async def test_a_frozen_node_loses_no_message(
    breakable_rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """P2"""
    short_timeouts = settings.model_copy(update={"heartbeat_seconds": 1, "request_timeout_seconds": 3.0})
    async with publishing(short_timeouts) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"
        node = breakable_rabbitmq.nodes[1]
        node.pause()
        try:
            outcomes = await outcomes_of(publisher, [message(topic, f"{number}", f"k{number}") for number in range(40)])
        finally:
            node.resume()
        assert set(outcomes) == {"confirmed"}

    stored = await drain(settings, topic, 41)
    assert len({incoming.id for incoming in stored}) == 41


async def test_a_message_without_a_publisher_confirm_is_in_doubt(
    proxied: RabbitmqSettings, proxies: Sequence[Proxy], topic: str
) -> None:
    """P1 P2: it is neither confirmed nor rejected."""
    async with open_publisher(proxied) as publisher:
        (first,) = await publisher.send([message(topic, "first")], deadline=deadline())
        assert isinstance(first, Confirmation)

        for proxy in proxies:
            proxy.drop("down")
        (outcome,) = await publisher.send([message(topic, "second")], deadline=time.monotonic() + 1)
        assert isinstance(outcome, InDoubt)
        for proxy in proxies:
            proxy.heal()


# --- cancellation -----------------------------------------------------------------------------------------------------


async def test_a_cancellation_that_coincides_with_a_refusal_is_not_swallowed(
    settings: RabbitmqSettings,
) -> None:
    """The client raises the refusal instead, so a consumer that was stopped while joining would keep running."""
    iterations = 0
    is_late = False
    while not is_late:
        async with open_connection(settings, "test") as connection, temporary_channel(connection, settings) as channel:
            request = asyncio.ensure_future(
                await_reply(channel.exchange_declare("not there", passive=True), TIMEOUT_SECONDS)
            )
            while channel.lost is None:
                await asyncio.sleep(0)
            for _ in range(iterations):  # iterations of the event loop since the refusal
                await asyncio.sleep(0)
            is_late = not request.cancel()
            await asyncio.wait({request})
            assert request.cancelled() or is_late, iterations
            await new_channel(connection, settings)  # other subscriptions still need the connection
            iterations += 1
