"""Handlers, middleware, lease stores and brokers that fail in unusual ways."""

from __future__ import annotations

import asyncio
import os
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
from reliamq.consuming import DeadLetterDesk, time_limit
from reliamq.handlers.handler import Effects
from reliamq.idempotency import MemoryLeaseStore, SqlLeaseStore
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
from tests.core.consuming.conftest import (
    LEASE_SECONDS,
    PROMPTLY,
    THREE_ATTEMPTS,
    default_settings,
    wait_for_dead_letters,
    wait_until_drained,
)
from tests.support.local_app import Order, working
from tests.support.tiers import full
from tests.support.virtual_time import ThreadEvent
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


async def dead_letters_of_four_orders(
    app: Reliamq, orders: Topic[Order], done: list[int]
) -> Sequence[DeadLetterRecord]:
    """Publish four orders, wait until three are handled, and return the dead letters."""
    async with working(app):
        for number in range(4):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(done) == 3)
        return await wait_for_dead_letters(app)


class Unprintable(Exception):
    def __str__(self) -> str:
        raise AttributeError("no text")

    __repr__ = __str__


class UnprintableExit(BaseException):
    __repr__ = __str__ = Unprintable.__str__


class UnprintableCancellation(asyncio.CancelledError):
    __repr__ = __str__ = Unprintable.__str__


class RetryAfterWithoutDelay(RetryAfter):
    def __init__(self) -> None:
        """Omit the delay."""


@pytest.mark.parametrize(
    "kind", [SystemExit, *full(Unprintable, UnprintableExit, UnprintableCancellation, RetryAfterWithoutDelay)]
)
async def test_an_exit_or_a_broken_exception_ends_the_attempt_and_not_the_worker(
    sql_app: Reliamq, kind: type[BaseException]
) -> None:
    """C4 C5"""
    orders = sql_app.topic("orders", Order)
    done: list[int] = []

    @sql_app.handler(orders, group="g", effects="repeatable", retry=THREE_ATTEMPTS)
    async def handle(order: Order) -> None:
        if order.number == 0:
            raise kind
        done.append(order.number)

    records = await dead_letters_of_four_orders(sql_app, orders, done)

    assert [(record.attempts, kind.__name__ in record.reason) for record in records] == [(3, True)]


async def test_a_synchronous_handler_that_returns_a_coroutine_fails(app: Reliamq) -> None:
    orders = app.topic("orders", Order)

    async def work(order: Order) -> None:
        raise AssertionError("never awaited")

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    def handle(order: Order) -> Any:
        return work(order)

    async with working(app):
        await orders.publish(Order(number=0))
        records = await wait_for_dead_letters(app)

    assert "async def" in records[0].reason


@pytest.mark.full
async def test_a_dead_letter_reason_with_a_lone_surrogate_is_escaped(sql_app: Reliamq) -> None:
    """C5"""
    orders = sql_app.topic("orders", Order)

    @sql_app.handler(orders, group="g", effects="repeatable")
    async def fail(order: Order) -> None:
        name = os.fsdecode(b"caf\xe9.txt")
        raise DeadLetter(f"cannot read {name}\0")

    async with working(sql_app):
        await orders.publish(Order(number=0))
        records = await wait_for_dead_letters(sql_app)

    assert "caf\\udce9.txt\\x00" in records[0].reason


async def test_the_same_id_on_two_topics_has_two_effects_even_if_the_handlers_share_a_name(sql_app: Reliamq) -> None:
    """I1"""
    done: list[tuple[str, int]] = []
    for name in ("orders", "refunds"):
        topic = sql_app.topic(name, Order)

        def create_handler(name: str) -> Callable[[Order], None]:
            def handle(order: Order) -> None:
                done.append((name, order.number))

            return handle

        sql_app.handler(topic, group="g", effects="lease")(create_handler(name))

    async with working(sql_app):
        for topic in sql_app.topics.values():
            await topic.publish(Order(number=1), id="customer-42")
        await eventually(lambda: len(done) == 2)

    assert sorted(done) == [("orders", 1), ("refunds", 1)]


async def test_waiting_for_the_database_does_not_count_towards_the_handler_timeout(sql_app: Reliamq) -> None:
    """C7"""
    orders = sql_app.topic("orders", Order)
    done: list[int] = []

    @sql_app.handler(
        orders,
        group="g",
        effects="transaction",
        concurrency=4,
        timeout=timedelta(seconds=1),
        retry=Backoff(attempts=1),
    )
    async def handle(order: Order, session: AsyncSession) -> None:
        await anyio.sleep(0.6)  # one after another, because SQLite has one writer
        done.append(order.number)

    async with working(sql_app):
        for number in range(4):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(done) == 4)

    assert sorted(done) == list(range(4))


async def test_a_client_that_cancels_its_caller_without_uncancelling_does_not_stop_the_consumer(app: Reliamq) -> None:
    """C4: as aiohttp's and async-timeout's older versions do at their own timeouts."""
    orders = app.topic("orders", Order)
    done: list[int] = []

    async def request() -> None:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().call_later(0.01, task.cancel)
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            raise TimeoutError from None

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.2), retry=THREE_ATTEMPTS)
    async def handle(order: Order) -> None:
        if order.number == 0:
            with suppress(TimeoutError):
                await request()
            await anyio.sleep(5)
        done.append(order.number)

    records = await dead_letters_of_four_orders(app, orders, done)

    assert [record.attempts for record in records] == [3]


async def test_a_timer_that_cancels_a_finished_handler_does_not_stop_the_consumer(app: Reliamq) -> None:
    """C4"""
    orders = app.topic("orders", Order)
    done: list[int] = []
    fired = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=1)
    async def handle(order: Order) -> None:
        done.append(order.number)
        task = asyncio.current_task()
        assert task is not None
        if order.number == 0:
            asyncio.get_running_loop().call_later(0.2, lambda: (task.cancel(), fired.set()))

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
            await fired.wait()
        await eventually(lambda: done == [0, 1])


@pytest.mark.parametrize("kind", ["stop", "lease"])
async def test_a_cancelled_handler_has_not_failed_even_if_its_client_raises_another_error(
    broker: str, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """C8: aiormq and others raise an error of their own when they are cancelled."""
    app = Reliamq(default_settings(broker))
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1), timeout=timedelta(hours=1))
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        if len(attempts) == 1:
            try:
                await anyio.sleep_forever()
            except asyncio.CancelledError:
                raise ConnectionError("the connection was closed") from None

    async def renew_none(_: object, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return ()

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: len(attempts) == 1)
        if kind == "lease":
            monkeypatch.setattr(EmbeddedSubscription, "extend", renew_none)
            await anyio.sleep(LEASE_SECONDS / 2)
            monkeypatch.undo()
    async with working(app):
        await eventually(lambda: len(attempts) == 2)
        async with app.dead_letters() as queue:
            assert await queue.list() == []

    assert attempts == [1, 1]


@pytest.mark.full
async def test_a_middleware_that_hangs_ends_as_a_dead_letter(app: Reliamq) -> None:
    """C4: its key is unblocked."""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done: list[int] = []

    @app.middleware
    async def report(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        if done[-1] == 0:
            await anyio.sleep_forever()

    @app.handler(orders, group="g", effects="repeatable", retry=THREE_ATTEMPTS)
    async def handle(order: Order) -> None:
        done.append(order.number)

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: done == [0, 0, 0, 1], 4 * time_limit.OVERHEAD_SECONDS)
        records = await wait_for_dead_letters(app)

    assert [(record.attempts, "a middleware took longer" in record.reason) for record in records] == [(3, True)]


async def test_the_last_free_prefetch_slots_are_used_while_handler_tasks_are_idle(broker: str) -> None:
    app = Reliamq(default_settings(broker, prefetch=16))
    orders = app.topic("orders", Order)
    running = 0
    may_finish = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=16)
    async def handle(order: Order) -> None:
        nonlocal running
        running += 1
        await may_finish.wait()

    async with working(app):
        for count in range(1, 17):
            await orders.publish(Order(number=count))
            await eventually(lambda count=count: running == count, PROMPTLY)
        may_finish.set()


async def test_a_stuck_key_with_a_backlog_leaves_room_for_others(broker: str) -> None:
    """C3"""
    app = Reliamq(default_settings(broker, prefetch=50))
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
        await eventually(lambda: len(done) == 30, PROMPTLY)
        release.set()
        await eventually(lambda: len(done) == 130)


async def test_a_message_that_fails_again_during_its_replay_stays_a_dead_letter(app: Reliamq) -> None:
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
        await wait_until_drained(app)
        return confirmation

    async with working(app):
        await orders.publish(Order(number=0))
        async with app.backend.dead_letters() as dead_letters:
            records = await eventually(dead_letters.find)
            await DeadLetterDesk(dead_letters, publish_slowly).replay(records)
            (left,) = await dead_letters.find()

    assert left.died_at > records[0].died_at


async def sleep_in_a_transaction(order: Order, session: AsyncSession) -> None:
    await anyio.sleep_forever()


async def sleep_under_a_lease(order: Order, token: FencingToken) -> None:
    await anyio.sleep_forever()


async def sleep(order: Order) -> None:
    await anyio.sleep_forever()


@pytest.mark.parametrize(
    ("effects", "handle"),
    [
        ("transaction", sleep_in_a_transaction),
        pytest.param("lease", sleep_under_a_lease, marks=pytest.mark.full),
        ("repeatable", sleep),
    ],
)
async def test_a_handler_that_always_times_out_ends_as_a_dead_letter(
    sql_app: Reliamq, effects: Effects, handle: Callable[..., Any]
) -> None:
    """C4 C7"""
    orders = sql_app.topic("orders", Order)
    sql_app.handler(orders, group="g", effects=effects, timeout=timedelta(seconds=0.2), retry=THREE_ATTEMPTS)(handle)

    async with working(sql_app):
        await orders.publish(Order(number=0))
        records = await wait_for_dead_letters(sql_app)

    assert [(record.attempts, record.reason) for record in records] == [
        (3, "TimeoutError: the handler took longer than 0.2 s")
    ]


class HangingStore(MemoryLeaseStore):
    """Does not answer the first two requests."""

    hangs = 2

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        if self.hangs:
            self.hangs -= 1
            await anyio.sleep_forever()
        return await super().acquire(identity, lease=lease)


@pytest.mark.full
async def test_an_unresponsive_lease_store_uses_up_no_attempt(broker: str) -> None:
    """C7"""
    app = Reliamq(default_settings(broker), lease_store=HangingStore())
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    @app.handler(orders, group="g", effects="lease", retry=Backoff(attempts=1))
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.failures)

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: bool(attempts), 3 * time_limit.OVERHEAD_SECONDS)

    assert attempts == [0]


class SlowStore(MemoryLeaseStore):
    """Fails to record the first completion, and records the others slowly."""

    failures = 1

    async def complete(self, *arguments: Any, **named: Any) -> bool:
        if self.failures:
            self.failures -= 1
            raise OperationalError("UPDATE", {}, Exception("connection reset"))
        await anyio.sleep(0.3)
        return await super().complete(*arguments, **named)


async def test_an_effect_is_not_repeated_because_recording_its_completion_was_slow(broker: str) -> None:
    """I3"""
    app = Reliamq(default_settings(broker), lease_store=SlowStore())
    orders = app.topic("orders", Order)
    effects: list[int] = []

    @app.handler(orders, group="g", effects="lease", timeout=timedelta(seconds=0.2), retry=THREE_ATTEMPTS)
    async def handle(order: Order) -> None:
        effects.append(order.number)

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: effects == [0])
        await wait_until_drained(app)

    assert effects == [0]


async def test_a_completed_effect_is_not_dead_lettered_because_a_reply_was_lost(
    sql_app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I3 C5: the completion is committed, and then the connection breaks."""
    orders = sql_app.topic("orders", Order)
    effects: list[int] = []
    lost: list[int] = []

    async def lose_one_reply(store: SqlLeaseStore, *arguments: Any, **named: Any) -> bool:
        completed = await complete(store, *arguments, **named)
        if not lost:
            lost.append(1)
            raise OperationalError("COMMIT", {}, Exception("connection reset"))
        return completed

    complete = SqlLeaseStore.complete
    monkeypatch.setattr(SqlLeaseStore, "complete", lose_one_reply)

    @sql_app.handler(orders, group="g", effects="lease", retry=Backoff(attempts=1))
    async def handle(order: Order) -> None:
        effects.append(order.number)

    async with working(sql_app), sql_app.dead_letters() as queue:
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(effects) == 2 and bool(lost))
        await wait_until_drained(sql_app)
        assert await queue.list() == []

    assert sorted(effects) == [0, 1]


async def test_a_thread_that_outlives_its_timeout_is_not_counted_twice(app: Reliamq) -> None:
    """C7: the thread cannot be stopped; its late result does not affect later attempts."""
    orders = app.topic("orders", Order)
    release = ThreadEvent()
    starts = 0

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.2), retry=THREE_ATTEMPTS)
    def handle(order: Order) -> None:
        nonlocal starts
        starts += 1
        if starts == 1:
            release.wait()

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: starts == 2)
        release.set()
        await wait_until_drained(app)
        async with app.dead_letters() as queue:
            assert await queue.list() == []

    assert starts == 2


@pytest.mark.full
async def test_an_effect_that_outlasts_its_timeout_in_a_thread_is_not_repeated(broker: str, tmp_path: Path) -> None:
    """I3 C7"""
    app = Reliamq(default_settings(broker, tmp_path))
    orders = app.topic("orders", Order)
    starts: list[int] = []
    effects: list[int] = []
    release = ThreadEvent()
    at_once = Backoff(first=timedelta(0))

    @app.handler(orders, group="g", effects="lease", timeout=timedelta(seconds=0.3), retry=at_once)
    def handle(order: Order) -> None:
        starts.append(order.number)
        release.wait()
        effects.append(order.number)

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Order(number=0))
        await anyio.sleep(1.5 * LEASE_SECONDS)
        release.set()
        await wait_until_drained(app)
        assert await queue.list() == []

    assert starts == effects == [0]


async def test_a_dead_letter_that_cannot_be_stored_blocks_no_other_message(
    broker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C5: its original is kept, and all others are acknowledged, or there would soon be no room for more."""
    app = Reliamq(default_settings(broker, prefetch=10))
    orders = app.topic("orders", Order)
    done: list[int] = []

    others_are_done = anyio.Event()

    async def reject_slowly(_: object, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        with anyio.move_on_after(deadline - time.monotonic()):
            await others_are_done.wait()
        return [Rejection(record.message.id, RejectionReason.UNAVAILABLE, "no room") for record in records]

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def handle(order: Order) -> None:
        if order.number == 0:
            raise ValueError("this one")
        done.append(order.number)

    async with working(app), app.dead_letters() as queue:
        with monkeypatch.context() as full:
            full.setattr(EmbeddedDeadLetters, "add", reject_slowly)
            for number in range(100):
                await orders.publish(Order(number=number))
            await eventually(lambda: len(done) == 99, PROMPTLY)  # storing a dead letter times out after 10 s
            others_are_done.set()
            assert await queue.list() == []
        assert len(await wait_for_dead_letters(app)) == 1


async def test_a_dead_letter_that_cannot_be_stored_does_not_block_a_rebalance(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C3 C5: a partition is revoked only after its started messages are settled."""
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    def revoke(*_: object) -> bool:
        monkeypatch.undo()  # from now on, this worker stands in for the new owner
        return False

    async def refuse(_: object, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        monkeypatch.setattr(EmbeddedSubscription, "may_start", revoke)
        return [Rejection(record.message.id, RejectionReason.UNAVAILABLE, "no room") for record in records]

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        raise ValueError

    monkeypatch.setattr(EmbeddedDeadLetters, "add", refuse)
    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: attempts == [1, 1], PROMPTLY)
        assert [record.attempts for record in await wait_for_dead_letters(app)] == [1]


@pytest.mark.full
async def test_a_thread_that_hangs_under_a_lease_ends_as_a_dead_letter(broker: str, tmp_path: Path) -> None:
    """C4 C7: its key is unblocked."""
    app = Reliamq(default_settings(broker, tmp_path))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    release = ThreadEvent()
    done = list[int]()

    @app.handler(orders, group="g", effects="lease", timeout=timedelta(seconds=0.2), retry=THREE_ATTEMPTS)
    def handle(order: Order) -> None:
        if order.number == 0:
            release.wait()
        done.append(order.number)

    async with working(app):
        for number in range(2):
            await orders.publish(Order(number=number))
        await eventually(lambda: done == [1], 5 * LEASE_SECONDS)
        records = await wait_for_dead_letters(app)
        release.set()

    assert [record.attempts for record in records] == [3]


async def test_a_backend_that_times_out_while_it_records_a_start_does_not_end_the_worker(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C4: the attempt does not count."""
    orders = app.topic("orders", Order)
    attempts = list[int]()
    begin = EmbeddedSubscription.begin

    async def time_out_once(*_: object) -> None:
        monkeypatch.setattr(EmbeddedSubscription, "begin", begin)
        raise TimeoutError

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)

    async with app, app.backend.subscription("orders", "g", lease=timedelta(seconds=0.1)) as crashed:
        await orders.publish(Order(number=0))
        await crashed.receive(1, max_bytes=1000, wait=timedelta(seconds=5))
        await anyio.sleep(0.3)
        monkeypatch.setattr(EmbeddedSubscription, "begin", time_out_once)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_worker, stop := anyio.Event())
            await eventually(lambda: attempts == [1])
            stop.set()

    assert EmbeddedSubscription.begin is begin
