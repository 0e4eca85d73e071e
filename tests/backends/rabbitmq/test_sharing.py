"""A worker's subscriptions share connections and heartbeats, and still fail independently."""

from __future__ import annotations

import asyncio
import json
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import aio_pika
import pytest

from reliamq.runtime.tasks import background_tasks
from reliamq.spi import Ack, BrokerUnavailable, GroupSpec, Subscription, TopicSpec
from reliamq_rabbitmq.backend import RabbitmqBackend
from reliamq_rabbitmq.catalog.names import ledger_queue, members_exchange
from reliamq_rabbitmq.consuming.member_list import MAX_MISSED_HEARTBEATS, MemberList
from tests.backends.rabbitmq.conftest import LEASE, TIMEOUT, deadline, delete_exchange, message, take
from tests.backends.rabbitmq.test_network import alarm
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

TOPICS = ("a", "b", "c")
SPECS = [TopicSpec(topic, (GroupSpec("g"),)) for topic in TOPICS]


def new_backend(rabbitmq: RabbitmqCluster, url: str | None = None, **options: object) -> RabbitmqBackend:
    section = {**rabbitmq.options, "partitions": 1, "request_timeout_seconds": 60, **options}
    return RabbitmqBackend(url or rabbitmq.url, section)


@pytest.fixture
async def backend(rabbitmq: RabbitmqCluster) -> RabbitmqBackend:
    backend = new_backend(rabbitmq)
    async with backend.storage() as storage:
        await storage.declare(SPECS)
    return backend


@pytest.fixture
def proxy(rabbitmq: RabbitmqCluster) -> Iterator[Proxy]:
    """The only server of `proxied_url` that accepts connections."""
    with Proxy(rabbitmq.ports[0].proxied, rabbitmq.ports[0].plain) as proxy:
        yield proxy


@asynccontextmanager
async def consuming(backend: RabbitmqBackend, topics: Sequence[str] = TOPICS) -> AsyncIterator[list[str]]:
    """Consume as one worker, and yield a list of the topics of the acknowledged messages."""
    handled: list[str] = []

    async def consume(consumer: Subscription) -> None:
        while True:
            with suppress(BrokerUnavailable):
                for delivery in await consumer.receive(10, max_bytes=1 << 20, wait=TIMEOUT):
                    await consumer.settle([Ack(delivery)])
                    handled.append(delivery.message.topic)

    async with AsyncExitStack() as stack:
        consumers = [await stack.enter_async_context(backend.subscription(name, "g", lease=LEASE)) for name in topics]
        async with background_tasks(*map(consume, consumers)):
            await eventually(lambda: all(consumer.joined for consumer in consumers))
            yield handled


async def publish(backend: RabbitmqBackend, topics: Sequence[str] = TOPICS) -> None:
    async with backend.publisher() as publisher:
        await publisher.send([message(topic, "one") for topic in topics], deadline=deadline())


async def wait_until_spread(backend: RabbitmqBackend, workers: Sequence[list[str]]) -> None:
    async def is_spread() -> bool:
        await publish(backend)
        await eventually(lambda: sum(map(len, workers)) >= len(TOPICS))
        all_have_work = all(workers)
        for handled in workers:
            handled.clear()
        return all_have_work

    await eventually(is_spread)


async def test_subscriptions_share_two_connections_until_the_last_ends(rabbitmq, backend, proxy):
    async with consuming(new_backend(rabbitmq, rabbitmq.proxied_url)) as handled:
        assert proxy.connections == 2

        proxy.cut()
        await publish(backend)
        await eventually(lambda: set(handled) == set(TOPICS) and proxy.connections == 2)

    await eventually(lambda: proxy.connections == 0)


async def test_topics_with_one_partition_spread_over_all_workers(rabbitmq, backend):
    async with AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(consuming(new_backend(rabbitmq))) for _ in TOPICS]
        await wait_until_spread(backend, workers)


@pytest.mark.full
async def test_a_subscription_that_fails_or_ends_leaves_the_others_their_deliveries(rabbitmq, backend, caplog):
    await publish(backend)
    async with backend.subscription("a", "g", lease=LEASE) as consumer:
        (delivery,) = await take(consumer, 1)
        async with consuming(backend, ["b", "c"]):
            await delete_exchange(rabbitmq, members_exchange("b", "g"))
            await eventually(lambda: "group 'g' on 'b': out of the group" in caplog.text)
        await backend.delete_group("c", "g")

        assert not await consumer.settle([Ack(delivery)])


@pytest.mark.full
async def test_a_low_channel_max_takes_further_connections(rabbitmq, backend, proxy):
    set_limit = "rpc:multicall(application, set_env, [rabbit, channel_max, {}])"
    await publish(backend)
    rabbitmq.evaluate(set_limit.format(14))
    try:
        async with consuming(new_backend(rabbitmq, rabbitmq.proxied_url)) as handled:
            await eventually(lambda: set(handled) == set(TOPICS))
            assert proxy.connections == 4
    finally:
        rabbitmq.evaluate(set_limit.format(2047))


@pytest.mark.full
async def test_a_subscription_starts_while_an_alarm_blocks_the_shared_connection(rabbitmq, backend, caplog):
    await publish(backend)
    async with consuming(backend, ["a"]), alarm(rabbitmq, "memory"):
        await eventually(lambda: "was blocked" in caplog.text)
        async with consuming(backend, ["b"]) as handled:
            await eventually(lambda: handled)


@pytest.mark.full
async def test_a_group_whose_queue_does_not_respond_moves_to_its_own_connections(rabbitmq, backend, proxy):
    name = f'rabbit_misc:r(<<"{rabbitmq.virtual_host}">>, queue, <<"{ledger_queue("a", "g", 0)}">>)'
    process = f"element(1, amqqueue:get_pid(element(2, rabbit_amqqueue:lookup({name}))))"

    async with consuming(new_backend(rabbitmq, rabbitmq.proxied_url, request_timeout_seconds=8)) as handled:
        await wait_until_spread(backend, [handled])
        rabbitmq.evaluate(f"rpc:multicall(sys, suspend, [{process}])")
        try:
            await eventually(lambda: proxy.connections == 4)
            await publish(backend, ["b", "c"])
            await eventually(lambda: set(handled) == {"b", "c"})
        finally:
            rabbitmq.evaluate(f"rpc:multicall(sys, resume, [{process}])")

        await publish(backend, ["a"])
        await eventually(lambda: "a" in handled)


@pytest.mark.full
async def test_a_killed_worker_loses_its_partitions_in_all_groups(rabbitmq, backend, proxy):
    async with consuming(backend) as handled, consuming(new_backend(rabbitmq, rabbitmq.proxied_url)) as other:
        await wait_until_spread(backend, [handled, other])
        proxy.refuse()
        proxy.cut()

        await publish(backend)
        await eventually(lambda: set(handled) == set(TOPICS))


@pytest.mark.full
async def test_a_consumer_that_ends_silently_expires_although_its_worker_lives(rabbitmq, backend, monkeypatch):
    monkeypatch.setattr(MemberList, "leave", partial(asyncio.sleep, 0))
    async with consuming(backend, ["b", "c"]), AsyncExitStack() as stack:
        await stack.enter_async_context(consuming(backend, ["a"]))
        async with consuming(new_backend(rabbitmq)) as handled:
            await eventually(lambda: publish_and_check(backend, handled))
            await stack.aclose()
            handled.clear()

            await publish(backend, ["a"])
            await eventually(lambda: "a" in handled)


async def publish_and_check(backend: RabbitmqBackend, handled: list[str]) -> bool:
    await publish(backend, ["b", "c"])
    return bool(handled)


@pytest.mark.full
async def test_one_heartbeat_a_second_serves_all_groups_of_a_worker(rabbitmq, backend):
    heartbeats: list[tuple[float, str]] = []

    async def record(received: aio_pika.abc.AbstractIncomingMessage) -> None:
        heartbeats.append((asyncio.get_running_loop().time(), json.loads(received.body).get("worker")))

    def is_quiet() -> bool:
        """Whether the last five seconds had fewer than half the heartbeats that one for each group would take."""
        since = asyncio.get_running_loop().time() - 5
        recent = Counter(worker for at, worker in heartbeats if at > since)
        return len(recent) == 2 and heartbeats[0][0] < since and max(recent.values()) < 7

    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        queue = await (await connection.channel()).declare_queue(exclusive=True)
        for topic in TOPICS:
            await queue.bind(members_exchange(topic, "g"))
        await queue.consume(record, no_ack=True)

        async with consuming(backend) as first, consuming(new_backend(rabbitmq)) as second:
            await eventually(is_quiet)
            await wait_until_spread(backend, [first, second])


@pytest.mark.full
async def test_workers_do_not_expire_each_other_while_the_broker_delivers_no_heartbeats(rabbitmq, backend, monkeypatch):
    handle = MemberList._handle_message
    is_stalled = False
    withheld = defaultdict(list)

    def handle_or_withhold(member_list, received):
        if is_stalled:
            withheld[member_list].append(json.loads(received.body))
        else:
            handle(member_list, received)

    monkeypatch.setattr(MemberList, "_handle_message", handle_or_withhold)
    async with consuming(backend) as first, consuming(new_backend(rabbitmq)) as second:
        await wait_until_spread(backend, [first, second])
        is_stalled = True
        await eventually(lambda: any(len(beats) > 4 * MAX_MISSED_HEARTBEATS for beats in withheld.values()))

        assert {len(beats[-1]["knows"].split()) for beats in withheld.values()} == {2}


@pytest.mark.full
async def test_a_timeout_on_a_node_that_still_confirms_writes_opens_no_further_connections(
    rabbitmq, backend, proxy, monkeypatch
):
    worker = new_backend(rabbitmq, rabbitmq.proxied_url)
    join = MemberList.join
    failures = [TimeoutError()]

    async def time_out_once(member_list: MemberList) -> None:
        if failures:
            await eventually(lambda: member_list._context.pair.served_at > 0)
            raise failures.pop()
        await join(member_list)

    async with consuming(worker, ["a"]):
        monkeypatch.setattr(MemberList, "join", time_out_once)
        async with consuming(worker, ["b"]):
            assert not failures
            assert proxy.connections == 2
