"""Retries, rebalances and fencing in `reliamq.logkit`, beyond what the conformance suite checks."""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import anyio
import pytest

from reliamq import Reliamq, Settings
from reliamq.backends import open_backend
from reliamq.logkit import LogBackend, Note
from reliamq.logkit.partition import MAX_UNCOMMITTED, PERIOD_SECONDS, CommittedState
from reliamq.parts.shares import LONG
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    DeadLetterRecord,
    Delivery,
    InDoubt,
    Rejection,
    RejectionReason,
    Release,
    Retry,
)
from reliamq.testing.harness import Member, Stage, bodies
from tests.support.broker_app import Order, running_worker
from tests.support.memory_log import Fault, FaultPolicy, FaultyLog, MemoryBroker, no_faults
from tests.support.tiers import examples, full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HOUR = timedelta(hours=1)
LEASE = timedelta(seconds=30)

LONG_DELAY = LONG + timedelta(seconds=1)

Connect = Callable[..., LogBackend]
also_on_postgresql = pytest.mark.parametrize("connect", ["memory", *full("postgresql")], indirect=True)


@pytest.fixture
def connect(request: pytest.FixtureRequest) -> Connect:
    """A function that returns a new client of one broker, by default in memory and in virtual time."""
    if getattr(request, "param", "memory") == "memory":
        request.getfixturevalue("virtual_time")
        return partial(MemoryBroker().backend, partitions=1)

    url = request.getfixturevalue("postgresql_url")

    def connect_to_postgresql(policy: FaultPolicy = no_faults, **settings: object) -> LogBackend:
        backend = open_backend(url, {"postgresql": {"partitions": 1, **settings}})
        return replace(backend, make_log=lambda: FaultyLog(backend.make_log(), policy))

    return connect_to_postgresql


async def test_a_long_retry_returns_when_due_with_its_attempts_and_only_to_its_group(
    connect: Connect,
) -> None:
    stage = Stage(connect)
    await stage.declare("g", "other")
    await stage.publish(message := stage.message(b"later", key=b"k", headers={"a": "ü"}))
    due = time.monotonic()

    for failures in range(3):
        async with stage.member() as consumer:
            (delivery,) = await eventually(consumer.receive)
            assert time.monotonic() >= due - 0.05
            assert (delivery.message, delivery.failures, delivery.redelivered) == (message, failures, False)

            due = time.monotonic() + LONG_DELAY.total_seconds()
            await consumer.settle(Retry(delivery, LONG_DELAY, keep_order=False) if failures < 2 else Ack(delivery))

    async with stage.member("other") as other, stage.backend.status() as reader:
        assert bodies(await other.handle(1)) == [b"later"]
        await other.nothing_comes()
        await anyio.sleep(2)
        assert [group.unfinished for group in await reader.read([stage.spec("g", "other")])] == [0, 0]


@pytest.mark.full
async def test_a_thousand_keys_with_long_blocking_retries_block_no_other_key(connect: Connect) -> None:
    stage = Stage(connect)
    async with stage.member_for(*[stage.message(key=b"%d" % number) for number in range(1500)]) as consumer:
        for _ in range(3):
            await consumer.settle(*[Retry(delivery, HOUR) for delivery in await consumer.take(500)])
    await stage.publish(stage.message(b"behind", key=b"7"), stage.message(b"free", key=b"free"))

    async with stage.member() as consumer:
        assert bodies(await consumer.handle(1)) == [b"free"]
        await consumer.nothing_comes()


async def test_a_new_owner_does_not_reread_the_acknowledged_messages_behind_a_blocking_retry(connect: Connect) -> None:
    reads: list[object] = []
    stage = Stage(lambda: connect(lambda name, _: reads.append(name) if name == "read" else None))
    async with stage.member_for(stage.message(key=b"waits"), *stage.numbered(4000)) as consumer:
        await consumer.settle(Retry(*await consumer.take(1), HOUR))
        await consumer.handle(4000)
    await stage.publish(stage.message(b"new"))
    reads.clear()

    async with stage.member() as consumer:
        assert (bodies(await consumer.handle(1)), len(reads)) == ([b"new"], 3)


async def test_a_disconnected_consumer_stops_before_another_starts_and_its_acknowledgements_are_ignored(
    connect: Connect,
) -> None:
    stage = Stage(connect)
    is_disconnected = False
    await stage.declare()
    await stage.publish(*stage.numbered(3 * MAX_UNCOMMITTED))
    backend = connect(lambda *_: Fault.LOST_REQUEST if is_disconnected else None)
    async with backend.subscription(stage.topic, "g", lease=LEASE) as first, stage.member() as second:
        held = await Member(first).take(100)
        is_disconnected = True
        received = await second.take(1)
        assert (first.may_start(held[0]), await first.extend(held)) == (False, ())

        is_disconnected = False
        assert len(await first.settle([Ack(delivery) for delivery in held])) == 100
        await second.settle(*map(Ack, received))
        received += await second.handle(3 * MAX_UNCOMMITTED - 1)

    # Only the messages that the first consumer may have received count as redelivered, not the whole backlog
    assert 100 <= sum(delivery.redelivered for delivery in received) <= MAX_UNCOMMITTED + 100
    assert all(delivery.redelivered for delivery in received[:100])


async def test_consumers_divide_the_partitions_evenly_and_a_slow_handler_keeps_only_its_own(connect: Connect) -> None:
    stage = Stage(lambda: connect(partitions=8))

    async def keep_receiving() -> None:
        async with stage.member() as consumer:
            await consumer.nothing_comes(during=HOUR)

    async def is_balanced() -> bool:
        async with stage.backend.status() as reader:
            (group,) = await reader.read([stage.spec()])
        return [len(consumer.shares) for consumer in group.members] == [3, 3, 2]

    async with stage.member_for(stage.message(key=b"slow")) as slow, anyio.create_task_group() as tasks:
        (held,) = await slow.take(1)
        for _ in range(2):
            tasks.start_soon(keep_receiving)
        await eventually(is_balanced, seconds=20)
        assert slow.subscription.may_start(held)
        assert not await slow.settle(Ack(held))
        tasks.cancel_scope.cancel()


async def test_a_batch_in_doubt_is_not_overtaken_by_the_next(connect: Connect) -> None:
    stage = Stage(connect)
    may_append = anyio.Event()
    await stage.declare()
    async with stage.backend.publisher() as publisher:
        log = publisher._log
        append = publisher._log.append

        async def slowly(*arguments: object) -> object:
            await may_append.wait()
            return await append(*arguments)

        async def send(body: bytes, seconds: float) -> object:
            return (await publisher.send([stage.message(body, key=b"k")], deadline=time.monotonic() + seconds))[0]

        assert isinstance(await send(b"0", 20), Confirmation)
        log.append = slowly
        assert isinstance(await send(b"1", 0.05), InDoubt)
        assert isinstance(late := await send(b"rejected", 0.05), Rejection)
        may_append.set()
        assert (type(await send(b"2", 20)), late.reason) == (Confirmation, RejectionReason.UNAVAILABLE)

    async with stage.member() as consumer:
        assert bodies(await consumer.handle(3)) == [b"0", b"1", b"2"]


@pytest.mark.full
@also_on_postgresql
@pytest.mark.parametrize("seed", range(examples(1)))
async def test_random_faults_cause_no_loss_reordering_or_delivery_after_an_acknowledgement(
    connect: Connect, seed: int
) -> None:
    generator = random.Random(seed)
    stage = Stage(lambda: connect(partitions=2))
    await stage.declare(retention=timedelta(0))
    await stage.publish(*[stage.message(b"%d" % number, key=b"%d" % (number % 7)) for number in range(300)])
    done = set[int]()
    non_blocking = set[int]()
    effects = defaultdict(list)

    def policy(*_: object) -> Fault | None:
        return generator.choices([Fault.LOST_REQUEST, Fault.LOST_REPLY, None], [1, 1, 25])[0]

    async def handle(consumer: Member, delivery: Delivery) -> None:
        number = int(delivery.message.body)
        draw = generator.random()
        assert number not in done or number in non_blocking  # a lost reply may duplicate a long retry
        if draw < 0.1:
            delay = timedelta(0) if number in non_blocking else generator.choice([timedelta(0), LONG_DELAY])
            non_blocking.add(number)
            settlement = Retry(delivery, delay, keep_order=False)
        else:
            settlement = (
                Ack(delivery) if draw > 0.3 else generator.choice([Release(delivery), Retry(delivery, timedelta(0))])
            )
        if isinstance(settlement, Ack) and number not in effects[delivery.message.key]:
            effects[delivery.message.key].append(number)
        while True:
            with suppress(BrokerUnavailable):
                if not await consumer.settle(settlement) and isinstance(settlement, Ack):
                    done.add(number)
                return

    async def join_and_leave() -> None:
        while True:
            backend = connect(policy, trim_interval_seconds=1)
            async with AsyncExitStack() as stack:
                with suppress(BrokerUnavailable):
                    consumer = Member(
                        await stack.enter_async_context(backend.subscription(stage.topic, "g", lease=LEASE))
                    )
                    for _ in range(40):  # long retries return only after a read, which may take 5 s
                        for delivery in await consumer.receive(1, wait=timedelta(seconds=0.5)):
                            await handle(consumer, delivery)

    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(join_and_leave)
        await eventually(lambda: sum(map(len, effects.values())) == 300, seconds=300)
        tasks.cancel_scope.cancel()

    for numbers in effects.values():
        in_order = [number for number in numbers if number not in non_blocking]
        assert in_order == sorted(in_order)


async def test_a_partition_without_an_owner_for_a_week_does_not_query_every_retry_period(connect: Connect) -> None:
    calls: list[str] = []
    stage = Stage(lambda: connect(lambda name, _: calls.append(name)))
    await stage.declare()
    await stage.publish(*stage.numbered(1200))
    week_ago = CommittedState(period=int(time.time() - 7 * 86_400) // PERIOD_SECONDS)
    async with aclosing(stage.backend.make_log()) as log:
        await log.write([Note(f"progress.{stage.topic}.g.0", week_ago.packed(), 0)])

    await stage.handle(1200)

    assert calls.count("notes") < 100


async def test_a_graceful_stop_after_a_lost_reply_does_not_count_as_a_crash(connect: Connect) -> None:
    losses: list[Fault] = []

    def policy(name: str, arguments: tuple) -> Fault | None:
        return losses.pop() if losses and name == "write" and arguments[0][0].place.startswith("progress") else None

    stage = Stage(lambda: connect(policy))
    async with stage.member_for(*stage.numbered(3)) as consumer:
        held = await consumer.take(3)
        losses.append(Fault.LOST_REPLY)
        with pytest.raises(BrokerUnavailable):
            await consumer.subscription.begin(held[:1])

    assert [(delivery.crashes, delivery.redelivered) for delivery in await stage.handle(3)] == [(0, False)] * 3


async def test_a_disconnected_worker_cancels_its_handler_before_another_starts_the_message(connect: Connect) -> None:
    is_disconnected = False
    events = []

    def application(name: str, policy: FaultPolicy) -> Reliamq:
        app = Reliamq(Settings(), backend=connect(policy))

        @app.handler(app.topic("orders", Order, key=lambda order: order.account), group="g", effects="repeatable")
        async def handle(order: Order) -> None:
            events.append(f"{name} starts")
            try:
                await anyio.sleep(60 if name == "first" else 0)
            finally:
                events.append(f"{name} ends")

        return app

    async with (
        application("first", lambda *_: Fault.LOST_REQUEST if is_disconnected else None) as first,
        running_worker(first),
    ):
        await first.topics["orders"].publish(Order(number=1, account="a"))
        await eventually(lambda: bool(events))
        is_disconnected = True
        async with running_worker(application("second", no_faults)):
            await eventually(lambda: len(events) == 4)
        is_disconnected = False

    assert events == ["first starts", "first ends", "second starts", "second ends"]


@also_on_postgresql
async def test_a_dead_letter_that_is_not_valid_utf8_is_rejected_and_the_rest_of_its_batch_is_stored(
    connect: Connect,
) -> None:
    """C5"""
    stage = Stage(connect)
    messages = stage.message(b"bad", headers={"a": "\ud800"}), stage.message(b"good")
    records = [DeadLetterRecord(message, "g", "h", "why", "", 1, datetime.now(UTC), "0/1") for message in messages]

    async with connect().dead_letters() as dead_letters:
        outcomes = await dead_letters.add(records, deadline=time.monotonic() + TIMEOUT_SECONDS)

        assert [type(outcome) for outcome in outcomes] == [Rejection, Confirmation]
        assert [record.message.body for record in await dead_letters.find()] == [b"good"]


async def test_a_lease_of_zero_is_refused(connect: Connect) -> None:
    with pytest.raises(ConfigurationError, match="the lease must be greater than zero"):
        async with connect().subscription("orders", "g", lease=timedelta(0)):
            pass


@pytest.mark.parametrize("seconds", [8, 30, 100])
async def test_a_consumer_that_starts_in_an_outage_joins_at_the_first_heartbeat_after_it(
    connect: Connect, seconds: int
) -> None:
    """C17"""
    stage = Stage(connect)
    await stage.declare("g")
    ends_at = time.monotonic() + seconds

    def outage(operation: str, _: tuple) -> Fault | None:
        return Fault.LOST_REQUEST if operation == "measure" and time.monotonic() < ends_at else None

    async with connect(outage).subscription(stage.topic, "g", lease=LEASE) as subscription:
        while not subscription.joined:
            with suppress(BrokerUnavailable):
                await subscription.receive(1, max_bytes=1000, wait=timedelta(seconds=0.1))

        assert 0 <= time.monotonic() - ends_at < 1.5
