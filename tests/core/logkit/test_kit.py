"""What the kit does for every broker that keeps logs, beyond what the conformance kit can ask."""

from __future__ import annotations

import random
import time
from collections import defaultdict
from contextlib import AsyncExitStack, aclosing, suppress
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from reliamq import Reliamq, Settings
from reliamq.logkit import Note
from reliamq.logkit.share import MAX_UNCOMMITTED, PERIOD_SECONDS, Progress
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
from tests.core.logkit.conftest import Fails, backend_on
from tests.support.broker_app import Order, running_worker
from tests.support.tiers import examples
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HOUR, LEASE = timedelta(hours=1), timedelta(seconds=30)


@pytest.mark.usefixtures("short_periods")
async def test_a_long_retry_returns_when_it_is_due_with_its_attempts_and_to_its_group_alone(
    postgresql_url: str,
) -> None:
    stage = Stage(lambda: backend_on(postgresql_url))
    await stage.declare("g", "other")
    await stage.publish(message := stage.message(b"later", key=b"k", headers={"a": "ü"}))
    for failures in range(2):
        async with stage.member() as member:
            (delivery,) = await member.take(1)
            assert (delivery.message, delivery.failures, delivery.redelivered) == (message, failures, False)
            asked = time.monotonic()
            await member.settle(Retry(delivery, timedelta(seconds=0.8), keep_order=False))

    async with stage.member() as member, stage.member("other") as other, stage.backend.status() as reader:
        assert ((await member.handle(1))[0].failures, time.monotonic() - asked > 0.75) == (2, True)
        assert bodies(await other.handle(1)) == [b"later"]
        await other.nothing_comes()
        await anyio.sleep(0.3)
        assert [one.unfinished for one in await reader.read([stage.spec("g", "other")])] == [0, 0]


async def test_a_thousand_keys_that_wait_for_an_hour_hold_up_no_other_key(postgresql_url: str) -> None:
    stage = Stage(lambda: backend_on(postgresql_url))
    async with stage.member_for(*[stage.message(key=b"%d" % number) for number in range(1500)]) as member:
        for _ in range(3):
            await member.settle(*[Retry(one, HOUR) for one in await member.take(500)])
    await stage.publish(stage.message(b"behind", key=b"7"), stage.message(b"free", key=b"free"))

    async with stage.member() as member:
        assert bodies(await member.handle(1)) == [b"free"]
        await member.nothing_comes()


async def test_a_new_owner_does_not_read_what_was_finished_behind_a_waiting_message(postgresql_url: str) -> None:
    reads: list[object] = []
    stage = Stage(lambda: backend_on(postgresql_url, lambda name, _: reads.append(name) if name == "read" else None))
    async with stage.member_for(stage.message(key=b"waits"), *stage.numbered(4000)) as member:
        await member.settle(Retry(*await member.take(1), HOUR))
        await member.handle(4000)
    await stage.publish(stage.message(b"new"))
    reads.clear()

    async with stage.member() as member:
        assert (bodies(await member.handle(1)), len(reads)) == ([b"new"], 3)


async def test_a_member_that_is_cut_off_stops_before_another_begins_and_changes_nothing(postgresql_url: str) -> None:
    stage, cut = Stage(lambda: backend_on(postgresql_url)), False
    await stage.declare()
    await stage.publish(*stage.numbered(3 * MAX_UNCOMMITTED))
    backend = backend_on(postgresql_url, lambda *_: "before" if cut else None)
    async with backend.subscription(stage.topic, "g", lease=LEASE) as first, stage.member() as second:
        held = await Member(first).take(100)
        cut = True
        again = await second.take(1)
        assert (first.may_start(held[0]), await first.extend(held)) == (False, ())

        cut = False
        assert len(await first.settle([Ack(one) for one in held])) == 100
        await second.settle(*map(Ack, again))
        again += await second.handle(3 * MAX_UNCOMMITTED - 1)

    # Only the messages that the first member can have had are suspects, not the whole backlog
    assert 100 <= sum(one.redelivered for one in again) <= MAX_UNCOMMITTED + 100
    assert all(one.redelivered for one in again[:100])


async def test_members_divide_the_shares_evenly_and_a_slow_handler_keeps_only_its_own(postgresql_url: str) -> None:
    stage, parts = Stage(lambda: backend_on(postgresql_url, shares=8)), []

    async def ask_for_ever() -> None:
        async with stage.member() as member:
            await member.nothing_comes(during=HOUR)

    async with stage.member_for(stage.message(key=b"slow")) as slow, anyio.create_task_group() as tasks:
        (held,) = await slow.take(1)
        for _ in range(2):
            tasks.start_soon(ask_for_ever)
        async with stage.backend.status() as reader:
            with anyio.fail_after(20):
                while parts != [3, 3, 2]:
                    parts = [len(one.shares) for one in (await reader.read([stage.spec()]))[0].members]
        assert slow.subscription.may_start(held)
        assert not await slow.settle(Ack(held))
        tasks.cancel_scope.cancel()


async def test_a_batch_in_doubt_is_not_overtaken_by_the_next(postgresql_url: str) -> None:
    stage, gate = Stage(lambda: backend_on(postgresql_url)), anyio.Event()
    await stage.declare()
    async with stage.backend.publisher() as publisher:
        log, append = publisher._log, publisher._log.append

        async def slowly(*arguments: object) -> object:
            await gate.wait()
            return await append(*arguments)

        async def send(body: bytes, seconds: float) -> object:
            return (await publisher.send([stage.message(body, key=b"k")], deadline=time.monotonic() + seconds))[0]

        assert isinstance(await send(b"0", 20), Confirmation)
        log.append = slowly
        assert isinstance(await send(b"1", 0.05), InDoubt)
        assert isinstance(late := await send(b"rejected", 0.05), Rejection)
        gate.set()
        assert (type(await send(b"2", 20)), late.reason) == (Confirmation, RejectionReason.UNAVAILABLE)

    async with stage.member() as member:
        assert bodies(await member.handle(3)) == [b"0", b"1", b"2"]


@pytest.mark.usefixtures("short_periods")
@pytest.mark.parametrize("seed", range(examples(2)))
async def test_whichever_calls_fail_nothing_is_lost_or_reordered_or_comes_after_its_acknowledgement(
    postgresql_url: str, seed: int
) -> None:
    lots, stage = random.Random(seed), Stage(lambda: backend_on(postgresql_url, shares=2))
    await stage.declare(retention=timedelta(0))
    await stage.publish(*[stage.message(b"%d" % number, key=b"%d" % (number % 7)) for number in range(300)])
    done, gave_way, effects = set[int](), set[int](), defaultdict(list)

    def fails(*_: object) -> str | None:
        return lots.choices(["before", "after", None], [1, 1, 25])[0]

    async def handle(member: Member, delivery: Delivery) -> None:
        number, fate = int(delivery.message.body), lots.random()
        assert number not in done or number in gave_way  # a lost answer may double the note of a long retry
        if fate < 0.1:
            gave_way.add(number)
            settlement = Retry(delivery, timedelta(seconds=lots.choice([0, 0.4])), keep_order=False)
        else:
            settlement = (
                Ack(delivery) if fate > 0.3 else lots.choice([Release(delivery), Retry(delivery, timedelta(0))])
            )
        if isinstance(settlement, Ack) and number not in effects[delivery.message.key]:
            effects[delivery.message.key].append(number)
        while True:
            with suppress(BrokerUnavailable):
                if not await member.settle(settlement) and isinstance(settlement, Ack):
                    done.add(number)
                return

    async def come_and_go() -> None:
        while True:
            backend = backend_on(postgresql_url, fails, member_timeout_seconds=1, trim_interval_seconds=0.1)
            async with AsyncExitStack() as stack:
                with suppress(BrokerUnavailable):
                    member = Member(
                        await stack.enter_async_context(backend.subscription(stage.topic, "g", lease=LEASE))
                    )
                    for _ in range(40):
                        for delivery in await member.receive(1, wait=timedelta(seconds=0.05)):
                            await handle(member, delivery)

    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(come_and_go)
        await eventually(lambda: sum(map(len, effects.values())) == 300, 90)
        tasks.cancel_scope.cancel()

    for numbers in effects.values():
        in_order = [number for number in numbers if number not in gave_way]
        assert in_order == sorted(in_order)


async def test_a_share_that_had_no_owner_for_a_week_does_not_ask_for_each_period(postgresql_url: str) -> None:
    calls: list[str] = []
    stage = Stage(lambda: backend_on(postgresql_url, lambda name, _: calls.append(name)))
    await stage.declare()
    await stage.publish(*stage.numbered(1200))
    week_ago = Progress(period=int(time.time() - 7 * 86_400) // PERIOD_SECONDS)
    async with aclosing(stage.backend.make_log()) as log:
        await log.write([Note(f"progress.{stage.topic}.g.0", week_ago.packed(), 0)])

    await stage.handle(1200)

    assert calls.count("notes") < 100


async def test_a_clean_stop_after_a_write_whose_answer_got_lost_is_no_crash(postgresql_url: str) -> None:
    losses: list[str] = []

    def fails(name: str, arguments: tuple) -> str | None:
        return losses.pop() if losses and name == "write" and arguments[0][0].place.startswith("progress") else None

    stage = Stage(lambda: backend_on(postgresql_url, fails, member_timeout_seconds=60))
    async with stage.member_for(*stage.numbered(3)) as member:
        held = await member.take(3)
        losses.append("after")
        with pytest.raises(BrokerUnavailable):
            await member.subscription.begin(held[:1])

    assert [(one.crashes, one.redelivered) for one in await stage.handle(3)] == [(0, False)] * 3


async def test_a_worker_that_is_cut_off_ends_its_handler_before_another_starts_the_message(postgresql_url: str) -> None:
    cut, events = False, []

    def application(name: str, fails: Fails) -> Reliamq:
        app = Reliamq(Settings(broker=postgresql_url, durability="development"))
        app._environment.backend = backend_on(postgresql_url, fails)

        @app.handler(app.topic("orders", Order, key=lambda order: order.account), group="g", effects="repeatable")
        async def handle(order: Order) -> None:
            events.append(f"{name} starts")
            try:
                await anyio.sleep(60 if name == "first" else 0)
            finally:
                events.append(f"{name} ends")

        return app

    async with application("first", lambda *_: "before" if cut else None) as first, running_worker(first):
        await first.topics["orders"].publish(Order(number=1, account="a"))
        await eventually(lambda: bool(events))
        cut = True
        async with running_worker(application("second", lambda *_: None)):
            await eventually(lambda: len(events) == 4)
        cut = False

    assert events == ["first starts", "first ends", "second starts", "second ends"]


async def test_a_dead_letter_that_utf8_cannot_hold_is_rejected_and_its_neighbour_is_stored(postgresql_url: str) -> None:
    """C5"""
    stage = Stage(lambda: backend_on(postgresql_url))
    messages = stage.message(b"bad", headers={"a": "\ud800"}), stage.message(b"good")
    records = [DeadLetterRecord(one, "g", "h", "why", "", 1, datetime.now(UTC), "0/1") for one in messages]

    async with backend_on(postgresql_url).dead_letters() as dead_letters:
        outcomes = await dead_letters.add(records, deadline=time.monotonic() + 10)

        assert [type(one) for one in outcomes] == [Rejection, Confirmation]
        assert [one.message.body for one in await dead_letters.find()] == [b"good"]


async def test_a_lease_of_no_time_is_refused(postgresql_url: str) -> None:
    with pytest.raises(ConfigurationError, match="the lease must be greater than zero"):
        async with backend_on(postgresql_url).subscription("orders", "g", lease=timedelta(0)):
            pass
