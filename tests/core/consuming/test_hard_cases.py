"""What must not go wrong when handlers, clocks and neighbours misbehave, through the application object."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Confirmation, DeadLetter, Delivery, FencingToken, Message, Reliamq, RetryAfter, Topic
from reliamq.consuming import DeadLetterDesk, pipeline, time_limit
from reliamq.handlers.handler import Effects
from reliamq.idempotency import MemoryLeaseStore, SqlLeaseStore
from reliamq.settings import WorkerSettings
from reliamq.spi import (
    DeadLetterRecord,
    LeaseGrant,
    LeaseState,
    Outcome,
    ProcessedId,
    Rejection,
    RejectionReason,
)
from reliamq_embedded.dead_letters import EmbeddedDeadLetters
from reliamq_embedded.subscription import EmbeddedSubscription
from tests.support.local_app import QUICK, Order, settings, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def dead_letters_of(app: Reliamq) -> Sequence[DeadLetterRecord]:
    """Those that there are, once there are any."""
    async with app.dead_letters() as desk:
        while not (given_up := await desk.list()):
            await anyio.sleep(0.01)
    return given_up


async def test_a_handler_that_exits_ends_its_attempt_and_not_the_process(app: Reliamq) -> None:
    """C4"""
    orders = app.topic("orders", Order)
    done: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", retry=QUICK)
    async def leave(order: Order) -> None:
        if order.number == 0:
            sys.exit(1)
        done.append(order.number)

    given_up = await given_up_beside_three(app, orders, done)

    assert [(one.attempts, "SystemExit" in one.reason) for one in given_up] == [(3, True)]


async def given_up_beside_three(app: Reliamq, orders: Topic[Order], done: list[int]) -> Sequence[DeadLetterRecord]:
    """The dead letters of four orders of which three are handled."""
    async with working(app):
        for number in range(4):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(done) == 3)
        return await dead_letters_of(app)


class Unspeakable(Exception):
    def __str__(self) -> str:
        raise AttributeError("no text")

    __repr__ = __str__


class UnspeakableExit(BaseException):
    __repr__ = __str__ = Unspeakable.__str__


class UnspeakableCancellation(asyncio.CancelledError):
    __repr__ = __str__ = Unspeakable.__str__


class RetryAfterNothing(RetryAfter):
    def __init__(self) -> None:
        """Without its delay."""


@pytest.mark.parametrize("kind", [Unspeakable, UnspeakableExit, UnspeakableCancellation, RetryAfterNothing])
async def test_an_exception_that_cannot_be_told_ends_its_attempt_and_not_the_worker(
    app: Reliamq, kind: type[BaseException]
) -> None:
    """C4 C5"""
    orders = app.topic("orders", Order)
    done: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", retry=QUICK)
    async def handle(order: Order) -> None:
        if order.number == 0:
            raise kind
        done.append(order.number)

    given_up = await given_up_beside_three(app, orders, done)

    assert [(one.attempts, kind.__name__ in one.reason) for one in given_up] == [(3, True)]


async def test_a_plain_handler_that_hands_back_a_coroutine_has_not_handled_anything(app: Reliamq) -> None:
    orders = app.topic("orders", Order)

    async def work(order: Order) -> None:
        raise AssertionError("never awaited")

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    def handle(order: Order) -> Any:
        return work(order)

    async with working(app):
        await orders.publish(Order(number=0))
        given_up = await dead_letters_of(app)

    assert "async def" in given_up[0].reason


async def test_a_reason_with_half_a_character_is_kept_as_a_dead_letter(app: Reliamq) -> None:
    """C5"""
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable")
    async def fail(order: Order) -> None:
        name = os.fsdecode(b"caf\xe9.txt")
        raise DeadLetter(f"cannot read {name}\0")

    async with working(app):
        await orders.publish(Order(number=0))
        given_up = await dead_letters_of(app)

    assert "caf\\udce9.txt\\x00" in given_up[0].reason


async def test_one_id_on_two_topics_is_two_effects_also_for_handlers_of_one_name(app: Reliamq) -> None:
    """I1"""
    done: list[tuple[str, int]] = []
    for name in ("orders", "refunds"):
        topic = app.topic(name, Order)

        def of(name: str) -> Callable[[Order], None]:
            def handle(order: Order) -> None:
                done.append((name, order.number))

            return handle

        app.handler(topic, group="g", effects="lease")(of(name))

    async with working(app):
        for topic in app.topics.values():
            await topic.publish(Order(number=1), id="customer-42")
        await eventually(lambda: len(done) == 2)

    assert sorted(done) == [("orders", 1), ("refunds", 1)]


async def test_waiting_for_the_database_is_not_the_handlers_time(app: Reliamq) -> None:
    """C7"""
    orders = app.topic("orders", Order)
    done: list[int] = []

    @app.handler(
        orders,
        group="g",
        effects="transaction",
        concurrency=16,
        timeout=timedelta(seconds=1),
        retry=Backoff(attempts=1),
    )
    async def handle(order: Order, session: AsyncSession) -> None:
        await anyio.sleep(0.1)  # one after another, because SQLite has one writer
        done.append(order.number)

    async with app:
        await app.create_tables()
    async with working(app):
        for number in range(16):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(done) == 16)

    assert sorted(done) == list(range(16))


async def test_a_client_that_cancels_its_caller_and_never_takes_it_back_ends_no_group(app: Reliamq) -> None:
    """C4: as aiohttp's and async-timeout's older versions do at their own timeouts."""
    orders = app.topic("orders", Order)
    done: list[int] = []

    async def ask() -> None:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().call_later(0.01, task.cancel)
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            raise TimeoutError from None

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.2), retry=QUICK)
    async def handle(order: Order) -> None:
        if order.number == 0:
            with suppress(TimeoutError):
                await ask()
            await anyio.sleep(5)
        done.append(order.number)

    given_up = await given_up_beside_three(app, orders, done)

    assert [one.attempts for one in given_up] == [3]


async def test_a_handlers_watch_that_rings_when_it_has_ended_ends_no_group(app: Reliamq) -> None:
    """C4"""
    orders = app.topic("orders", Order)
    done: list[int] = []
    rang = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=1)
    async def handle(order: Order) -> None:
        done.append(order.number)
        task = asyncio.current_task()
        assert task is not None
        if order.number == 0:
            asyncio.get_running_loop().call_later(0.2, lambda: (task.cancel(), rang.set()))

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
            await rang.wait()
        await eventually(lambda: done == [0, 1])


@pytest.mark.parametrize("kind", ["stop", "lease"])
async def test_a_handler_that_is_cut_off_has_not_failed_whatever_its_client_makes_of_it(
    broker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """C8: aiormq and others raise an error of their own where they are cancelled."""
    quick = WorkerSettings(lease=timedelta(seconds=1), stop_deadline=timedelta(seconds=0.1))
    app = Reliamq(settings(broker, tmp_path).model_copy(update={"worker": quick}))
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        if len(attempts) == 1:
            try:
                await anyio.sleep(60)
            except asyncio.CancelledError:
                raise ConnectionError("the connection was closed") from None

    async def nobodys(_: object, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return ()

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: len(attempts) == 1)
        if kind == "lease":
            monkeypatch.setattr(EmbeddedSubscription, "extend", nobodys)
            await anyio.sleep(0.5)
            monkeypatch.undo()
    async with working(app):
        await eventually(lambda: len(attempts) == 2)
        async with app.dead_letters() as desk:
            assert await desk.list() == []

    assert attempts == [1, 1]


async def test_a_middleware_that_hangs_ends_as_a_dead_letter(app: Reliamq, monkeypatch: pytest.MonkeyPatch) -> None:
    """C4: its key goes on."""
    monkeypatch.setattr(time_limit, "OVERHEAD_SECONDS", 0.2)
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done: list[int] = []

    @app.middleware
    async def report(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        if done[-1] == 0:
            await anyio.sleep(60)

    @app.handler(orders, group="g", effects="repeatable", retry=QUICK)
    async def handle(order: Order) -> None:
        done.append(order.number)

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: done == [0, 0, 0, 1])
        given_up = await dead_letters_of(app)

    assert [(one.attempts, "a middleware took longer" in one.reason) for one in given_up] == [(3, True)]


async def test_few_free_places_are_used_while_lanes_are_idle(broker: str, tmp_path: Path) -> None:
    app = Reliamq(settings(broker, tmp_path, lease=5, prefetch=16))
    orders = app.topic("orders", Order)
    running, enough = 0, anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=16)
    async def handle(order: Order) -> None:
        nonlocal running
        running += 1
        await enough.wait()

    async with working(app):
        for expected in (13, 16):
            while expected > running:
                await orders.publish(Order(number=running))
                await anyio.sleep(0.05)
        enough.set()


async def test_a_stuck_key_with_a_backlog_leaves_room_for_others(broker: str, tmp_path: Path) -> None:
    """C3"""
    app = Reliamq(settings(broker, tmp_path, lease=5, prefetch=50))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done: list[str] = []
    release = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=16)
    async def handle(order: Order) -> None:
        if order.account == "stuck":
            await release.wait()
        done.append(order.account)

    async with app:
        for number in range(100):
            await orders.publish(Order(number=number, account="stuck"))
    async with working(app):
        for number in range(30):
            await orders.publish(Order(number=number, account=f"free {number}"))
        await eventually(lambda: sum(one != "stuck" for one in done) >= 20)  # a few share the stuck one's lane
        release.set()
        await eventually(lambda: len(done) == 130)


async def test_a_message_that_dies_again_while_it_is_replayed_stays_a_dead_letter(app: Reliamq) -> None:
    """C5"""
    orders = app.topic("orders", Order)
    starts = 0

    @app.handler(orders, group="g", effects="repeatable")
    async def fail(order: Order) -> None:
        nonlocal starts
        starts += 1
        raise DeadLetter("still broken")

    async def publish_slowly(message: Message) -> Confirmation:
        confirmation = await app.publish(message)
        await eventually(lambda: starts == 2)
        while (await dead_letters.find())[0].died_at == records[0].died_at:
            await anyio.sleep(0.01)
        return confirmation

    async with working(app):
        await orders.publish(Order(number=0))
        async with app.backend.dead_letters() as dead_letters:
            while not (records := await dead_letters.find()):
                await anyio.sleep(0.01)
            await DeadLetterDesk(dead_letters, publish_slowly).replay(records)
            (left,) = await dead_letters.find()

    assert left.died_at > records[0].died_at


async def sleep_in_a_transaction(order: Order, session: AsyncSession) -> None:
    await anyio.sleep(60)


async def sleep_under_a_lease(order: Order, token: FencingToken) -> None:
    await anyio.sleep(60)


async def sleep(order: Order) -> None:
    await anyio.sleep(60)


@pytest.mark.parametrize(
    ("effects", "handle"),
    [("transaction", sleep_in_a_transaction), ("lease", sleep_under_a_lease), ("repeatable", sleep)],
)
async def test_a_handler_that_takes_too_long_every_time_ends_as_a_dead_letter(
    app: Reliamq, effects: Effects, handle: Callable[..., Any]
) -> None:
    """C4 C7"""
    orders = app.topic("orders", Order)
    app.handler(orders, group="g", effects=effects, timeout=timedelta(seconds=0.2), retry=QUICK)(handle)

    async with app:
        await app.create_tables()
    async with working(app):
        await orders.publish(Order(number=0))
        with anyio.fail_after(30):
            given_up = await dead_letters_of(app)

    assert [(one.attempts, one.reason) for one in given_up] == [(3, "TimeoutError: the handler took longer than 0.2 s")]


class StoreThatHangs(MemoryLeaseStore):
    """Twice it does not answer."""

    hangs = 2

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        if self.hangs:
            self.hangs -= 1
            await anyio.sleep(60)
        return await super().acquire(identity, lease=lease)


async def test_a_store_that_does_not_answer_is_no_attempt(
    broker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C7"""
    monkeypatch.setattr(time_limit, "OVERHEAD_SECONDS", 0.2)
    monkeypatch.setattr(pipeline, "OUTAGE_PAUSE", timedelta(seconds=0.1))
    app = Reliamq(settings(broker, tmp_path, lease=1), lease_store=StoreThatHangs())
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    @app.handler(orders, group="g", effects="lease", retry=Backoff(attempts=1))
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.failures)

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: bool(attempts), seconds=30)

    assert attempts == [0]


class ForgetfulStore(MemoryLeaseStore):
    """Cannot write its first mark; writes the others slowly."""

    failures = 1

    async def complete(self, *arguments: Any, **named: Any) -> bool:
        if self.failures:
            self.failures -= 1
            raise OperationalError("UPDATE", {}, Exception("connection reset"))
        await anyio.sleep(0.3)
        return await super().complete(*arguments, **named)


async def test_an_effect_that_is_done_is_not_produced_again_because_its_mark_was_slow(
    broker: str, tmp_path: Path
) -> None:
    """I3"""
    app = Reliamq(settings(broker, tmp_path, lease=1), lease_store=ForgetfulStore())
    orders = app.topic("orders", Order)
    effects: list[int] = []

    @app.handler(orders, group="g", effects="lease", timeout=timedelta(seconds=0.2), retry=QUICK)
    async def handle(order: Order) -> None:
        effects.append(order.number)

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: effects == [0])
        await anyio.sleep(1.5)

    assert effects == [0]


async def test_an_effect_that_is_done_is_no_dead_letter_because_the_answer_was_lost(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I3 C5: the mark is committed, and then the connection breaks."""
    orders = app.topic("orders", Order)
    effects: list[int] = []
    lost: list[int] = []

    async def lose_an_answer(store: SqlLeaseStore, *arguments: Any, **named: Any) -> bool:
        completed = await complete(store, *arguments, **named)
        if not lost:
            lost.append(1)
            raise OperationalError("COMMIT", {}, Exception("connection reset"))
        return completed

    complete = SqlLeaseStore.complete
    monkeypatch.setattr(SqlLeaseStore, "complete", lose_an_answer)

    @app.handler(orders, group="g", effects="lease", retry=Backoff(attempts=1))
    async def handle(order: Order) -> None:
        effects.append(order.number)

    async with app:
        await app.create_tables()
    async with working(app), app.dead_letters() as desk:
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(effects) == 2 and bool(lost))
        await anyio.sleep(1)
        assert await desk.list() == []

    assert sorted(effects) == [0, 1]


async def test_a_worker_thread_that_overruns_is_not_counted_twice(app: Reliamq) -> None:
    """C7: the thread cannot be stopped; what it does late changes nothing for the attempts that follow."""
    orders = app.topic("orders", Order)
    late, starts = threading.Event(), 0

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.2), retry=QUICK)
    def handle(order: Order) -> None:
        nonlocal starts
        starts += 1
        if starts == 1:
            late.wait(1)

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: starts == 2)
        late.set()
        await anyio.sleep(0.3)
        async with app.dead_letters() as desk:
            assert await desk.list() == []

    assert starts == 2


async def test_an_effect_that_outlasts_its_timeout_in_a_thread_is_not_repeated(broker: str, tmp_path: Path) -> None:
    """I3 C7"""
    app = Reliamq(settings(broker, tmp_path, lease=1))
    orders = app.topic("orders", Order)
    starts: list[int] = []
    effects: list[int] = []
    at_once = Backoff(first=timedelta(0))

    @app.handler(orders, group="g", effects="lease", timeout=timedelta(seconds=0.3), retry=at_once)
    def handle(order: Order) -> None:
        starts.append(order.number)
        time.sleep(1.5)  # longer than the lease as well
        effects.append(order.number)

    async with working(app), app.dead_letters() as desk:
        await orders.publish(Order(number=0))
        await eventually(lambda: effects == [0])
        await anyio.sleep(1.5)
        assert await desk.list() == []

    assert starts == effects == [0]


async def test_nobody_waits_behind_a_dead_letter_that_cannot_be_stored(
    broker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C5: its original is kept, and all others are acknowledged, or there would soon be no room for more."""
    app = Reliamq(settings(broker, tmp_path, prefetch=10))
    orders = app.topic("orders", Order)
    done: list[int] = []

    others_are_done = anyio.Event()

    async def wait_in_vain(_: object, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        with anyio.move_on_after(deadline - time.monotonic()):
            await others_are_done.wait()
        return [Rejection(one.message.id, RejectionReason.UNAVAILABLE, "no room") for one in records]

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def handle(order: Order) -> None:
        if order.number == 0:
            raise ValueError("this one")
        done.append(order.number)

    async with working(app), app.dead_letters() as desk:
        with monkeypatch.context() as full:
            full.setattr(EmbeddedDeadLetters, "add", wait_in_vain)
            for number in range(100):
                await orders.publish(Order(number=number))
            await eventually(lambda: len(done) == 99, seconds=8)  # the dead letter is waited for for 10 s
            others_are_done.set()
            assert await desk.list() == []
        assert len(await dead_letters_of(app)) == 1


async def test_a_dead_letter_that_cannot_be_stored_keeps_no_share_of_the_group(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C3 C5: who is to hand its share over waits for what has started, and others for that."""
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    async def refuse(_: object, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        monkeypatch.setattr(EmbeddedSubscription, "may_start", lambda *_: False)
        return [Rejection(one.message.id, RejectionReason.UNAVAILABLE, "no room") for one in records]

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        raise ValueError

    monkeypatch.setattr(EmbeddedDeadLetters, "add", refuse)
    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: attempts == [1])
        await anyio.sleep(0.5)
        monkeypatch.undo()  # somebody else has it now
        await eventually(lambda: attempts == [1, 1])
        assert [one.attempts for one in await dead_letters_of(app)] == [1]


async def test_a_thread_that_hangs_under_a_lease_ends_as_a_dead_letter(broker: str, tmp_path: Path) -> None:
    """C4 C7: its key goes on."""
    app = Reliamq(settings(broker, tmp_path, lease=1))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    release, done = threading.Event(), list[int]()

    @app.handler(orders, group="g", effects="lease", timeout=timedelta(seconds=0.2), retry=QUICK)
    def handle(order: Order) -> None:
        if order.number == 0:
            release.wait(60)
        done.append(order.number)

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: done == [1], seconds=30)
        given_up = await dead_letters_of(app)
        release.set()

    assert [one.attempts for one in given_up] == [3]


async def test_a_backend_that_times_out_while_it_records_a_start_does_not_end_the_worker(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C4: the attempt does not count."""
    monkeypatch.setattr(pipeline, "OUTAGE_PAUSE", timedelta(milliseconds=10))
    orders, attempts, begin = app.topic("orders", Order), list[int](), EmbeddedSubscription.begin

    async def silent_once(*_: object) -> None:
        monkeypatch.setattr(EmbeddedSubscription, "begin", begin)
        raise TimeoutError

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)

    async with app, app.backend.subscription("orders", "g", lease=timedelta(seconds=0.1)) as dying:
        await orders.publish(Order(number=0))
        await dying.receive(1, max_bytes=1000, wait=timedelta(seconds=5))
        await anyio.sleep(0.3)
        monkeypatch.setattr(EmbeddedSubscription, "begin", silent_once)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_worker, stop := anyio.Event())
            await eventually(lambda: attempts == [1])
            stop.set()

    assert EmbeddedSubscription.begin is begin
