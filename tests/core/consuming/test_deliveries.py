"""Delivery, retries, dead letters and the inbox, tested through an application."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, DeadLetter, Delivery, FencingToken, Message, Reliamq, RetryAfter
from reliamq.spi import Settlement
from reliamq.testing.harness import for_group
from reliamq.topics import new_message_id
from reliamq_embedded.subscription import EmbeddedSubscription
from tests.core.consuming.conftest import (
    LEASE_SECONDS,
    PROMPTLY,
    THREE_ATTEMPTS,
    default_settings,
    wait_for_dead_letters,
    wait_until_drained,
)
from tests.support.local_app import Cancelled, Order, working
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


async def test_each_group_gets_every_message_including_those_published_before_a_worker_ran(app: Reliamq) -> None:
    """C9"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    seen: dict[str, list[int]] = {"one": [], "two": []}

    @app.handler(orders, group="one", effects="repeatable")
    async def first(order: Order) -> None:
        seen["one"].append(order.number)

    @app.handler(orders, group="two", effects="repeatable")
    def second(order: Order) -> None:
        seen["two"].append(order.number)

    async with app:
        for number in range(5):
            await orders.publish(Order(number=number))
    async with working(app):
        await orders.publish(Order(number=5))
        await eventually(lambda: len(seen["one"]) + len(seen["two"]) == 12)

    assert seen == {"one": [0, 1, 2, 3, 4, 5], "two": [0, 1, 2, 3, 4, 5]}


async def test_messages_of_one_key_are_handled_in_order_also_when_one_is_retried(app: Reliamq) -> None:
    """C3 C6"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done: list[tuple[str, int]] = []
    failures = {("ada", 3): 2, ("bob", 0): 1}

    @app.handler(orders, group="g", effects="repeatable", concurrency=8)
    async def handle(order: Order) -> None:
        identity = (order.account, order.number)
        if failures.get(identity, 0):
            failures[identity] -= 1
            raise ValueError("not yet")
        done.append(identity)

    async with working(app):
        for number in range(8):
            for account in ("ada", "bob", "eve"):
                await orders.publish(Order(number=number, account=account))
        await eventually(lambda: len(done) >= 24)

    for account in ("ada", "bob", "eve"):
        assert [number for name, number in done if name == account] == list(range(8))


async def test_a_lease_is_not_reported_as_lost_while_its_message_is_being_settled(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The broker has settled the message, and its reply arrives only after the next renewal."""
    orders = app.topic("orders", Order)
    settle = EmbeddedSubscription.settle
    settled = list[Settlement]()

    async def settle_slowly(
        subscription: EmbeddedSubscription, settlements: Sequence[Settlement]
    ) -> Sequence[Settlement]:
        late = await settle(subscription, settlements)
        await anyio.sleep(subscription.lease_seconds)
        settled.extend(settlements)
        return late

    monkeypatch.setattr(EmbeddedSubscription, "settle", settle_slowly)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None: ...

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: len(settled) == 1)

    assert "lease of message" not in caplog.text


async def test_leases_that_are_lost_together_are_logged_in_one_line(app, monkeypatch, caplog):
    orders = app.topic("orders", Order)
    started = []

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(hours=1))
    async def handle(order: Order) -> None:
        started.append(order.number)
        if started.count(order.number) == 1:
            await anyio.sleep_forever()

    async def renew_none(_subscription, _deliveries):
        return ()

    async with working(app):
        for number in range(3):
            await orders.publish(Order(number=number), id=f"order-{number}")
        await eventually(lambda: len(started) == 3)
        monkeypatch.setattr(EmbeddedSubscription, "extend", renew_none)
        lines = await eventually(lambda: [line for line in caplog.messages if "attempt ended" in line])

    assert len(lines) == 1
    assert all(f"order-{number}" in lines[0] for number in range(3))


async def test_a_slow_message_blocks_no_other_key(app: Reliamq) -> None:
    """C3"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done = list[str]()
    finish = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", concurrency=2)
    async def handle(order: Order) -> None:
        if order.account == "slow":
            await finish.wait()
        done.append(order.account)

    async with working(app):
        for number in range(3):
            await orders.publish(Order(number=number, account="slow"))
        for number in range(40):
            await orders.publish(Order(number=number, account=f"account {number}"))
        await eventually(lambda: len(done) == 40, PROMPTLY)
        finish.set()
        await eventually(lambda: len(done) == 43)

    assert done[40:] == ["slow"] * 3


async def test_a_blocking_retry_blocks_no_other_key(app: Reliamq) -> None:
    """C3"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done: list[str] = []
    slow = Backoff(attempts=2, first=timedelta(seconds=20), ceiling=timedelta(seconds=20))

    @app.handler(orders, group="g", effects="repeatable", concurrency=1, retry=slow)
    async def handle(order: Order) -> None:
        if order.account == "stuck":
            raise ValueError("waits")
        done.append(order.account)

    async with working(app):
        async with anyio.create_task_group() as callers:
            for number in range(600):  # more than the prefetch limit
                callers.start_soon(orders.publish, Order(number=number, account="stuck"))
        await orders.publish(Order(number=0, account="free"))
        await eventually(lambda: done == ["free"], PROMPTLY)


async def test_a_non_blocking_retry_returns_after_the_later_messages_of_its_key(app: Reliamq) -> None:
    """C6"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    done: list[int] = []
    failed = False

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        nonlocal failed
        if order.number == 0 and not failed:
            failed = True
            raise RetryAfter(timedelta(milliseconds=100), keep_order=False)
        done.append(order.number)

    async with app:
        for number in range(3):
            await orders.publish(Order(number=number))
    async with working(app):
        await eventually(lambda: len(done) == 3)

    assert done == [1, 2, 0]


async def test_a_message_becomes_a_dead_letter_after_its_attempts_with_the_reason(app: Reliamq) -> None:
    """C5"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    attempts: list[int] = []
    starts: list[float] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        starts.append(time.monotonic())
        raise ValueError(f"no stock for {order.number}")

    async with working(app), app.dead_letters() as queue:
        confirmation = await orders.publish(Order(number=7), headers={"trace": "äöü"})
        await eventually(lambda: len(attempts) == 8, seconds=180)
        await wait_for_dead_letters(app)
        (record,) = await queue.show(confirmation.message_id)

    assert attempts == list(range(1, 9))
    for retry, (previous, start) in enumerate(pairwise(starts)):
        assert 0.8 * 2**retry <= start - previous <= 2**retry + 0.1
    assert record.attempts == 8
    assert record.reason == "ValueError: no stock for 7"
    assert "ValueError: no stock for 7" in record.traceback
    assert record.message.body == b'{"number":7,"account":"ada"}'
    assert dict(record.message.headers) == {"trace": "äöü"}
    assert (record.message.topic, record.group) == ("orders", "g")


async def test_a_handler_can_dead_letter_a_message_immediately(app: Reliamq) -> None:
    """C5"""
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable", retry=THREE_ATTEMPTS)
    async def handle(order: Order) -> None:
        raise DeadLetter("no such account")

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Order(number=1))
        (record,) = await eventually(queue.list)

    assert record.attempts == 1
    assert record.reason == "DeadLetter: no such account"


async def test_an_invalid_body_is_dead_lettered_immediately_and_unchanged(app: Reliamq) -> None:
    """C11"""
    orders = app.topic("orders", Order)
    handled: list[int] = []

    @app.handler(orders, group="g", effects="repeatable", retry=THREE_ATTEMPTS)
    async def handle(order: Order) -> None:
        handled.append(order.number)

    async with working(app), app.dead_letters() as queue:
        await app.publish(_raw(b'{"number": "many"}'))
        await app.publish(_raw(b"\xff\x00"))
        await orders.publish(Order(number=1))
        await wait_until_drained(app)
        bodies = {record.message.body for record in await queue.list()}
        await eventually(lambda: handled == [1])

    assert bodies == {b'{"number": "many"}', b"\xff\x00"}


async def test_a_replayed_dead_letter_reaches_only_the_group_in_which_it_failed(app: Reliamq) -> None:
    """C5"""
    orders = app.topic("orders", Order)
    seen: list[str] = []
    broken = True

    @app.handler(orders, group="fails", effects="repeatable", retry=Backoff(attempts=1))
    async def fails(order: Order) -> None:
        if broken:
            raise ValueError("broken")
        seen.append("fails")

    @app.handler(orders, group="works", effects="repeatable")
    async def works(order: Order) -> None:
        seen.append("works")

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Order(number=1))
        await eventually(queue.list)
        broken = False
        assert await queue.replay(await queue.list()) == 1
        await eventually(lambda: "fails" in seen)
        assert await queue.list() == []

    assert sorted(seen) == ["fails", "works"]


async def test_a_handler_that_times_out_is_cancelled_and_retried(app: Reliamq) -> None:
    """C7"""
    orders = app.topic("orders", Order)
    starts: list[float] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        starts.append(time.monotonic())
        if len(starts) == 1:
            await anyio.sleep_forever()

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: len(starts) == 2)

    first_delay = starts[1] - starts[0] - app.handlers[0].timeout.total_seconds()
    assert first_delay == pytest.approx(1, abs=0.25)


async def test_a_handler_slower_than_its_lease_keeps_its_message(app: Reliamq) -> None:
    """C7"""
    orders = app.topic("orders", Order)
    starts = list[int]()
    ended = anyio.Event()

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(minutes=5))
    async def handle(order: Order) -> None:
        starts.append(order.number)
        await anyio.sleep(1.5 * LEASE_SECONDS)
        ended.set()

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(ended.is_set)
        await wait_until_drained(app)

    assert starts == [1]


async def test_several_handlers_share_a_topic_by_type(app: Reliamq) -> None:
    events = app.topic("events", Order, Cancelled)
    seen: list[str] = []

    @app.handler(events, group="g", effects="repeatable")
    async def on_order(order: Order) -> None:
        seen.append(f"order {order.number}")

    @app.handler(events, group="g", effects="repeatable")
    async def on_cancelled(cancelled: Cancelled) -> None:
        seen.append(f"cancelled {cancelled.number}")

    async with working(app):
        await events.publish(Order(number=1))
        await events.publish(Cancelled(number=1))
        await eventually(lambda: len(seen) == 2)

    assert sorted(seen) == ["cancelled 1", "order 1"]


async def test_a_middleware_that_swallows_a_failure_does_not_acknowledge_it(app: Reliamq) -> None:
    """C1"""
    orders = app.topic("orders", Order)
    attempts: list[int] = []

    @app.middleware
    async def swallow(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        try:
            await call_next()
        except ValueError:
            pass

    @app.handler(orders, group="g", effects="repeatable", retry=THREE_ATTEMPTS)
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        if delivery.attempt < 3:
            raise ValueError("try again")

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: attempts == [1, 2, 3])


async def test_a_middleware_that_skips_the_handler_does_not_acknowledge(app: Reliamq) -> None:
    """C1"""
    orders = app.topic("orders", Order)

    @app.middleware
    async def skip(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None: ...

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def handle(order: Order) -> None: ...

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Order(number=1))
        (record,) = await eventually(queue.list)

    assert "without awaiting call_next" in record.reason


async def test_an_effect_and_its_processed_id_are_one_commit_and_a_second_delivery_changes_nothing(
    sql_app: Reliamq,
) -> None:
    """I1 I2"""
    orders = sql_app.topic("orders", Order)
    runs: list[int] = []

    @sql_app.handler(orders, group="async", effects="transaction", retry=THREE_ATTEMPTS)
    async def handle(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        await session.execute(text("INSERT INTO effects VALUES (:n)"), {"n": order.number})
        runs.append(order.number)
        if delivery.attempt == 1:
            raise ValueError("after the effect, before the commit")

    @sql_app.handler(orders, group="sync", effects="transaction", retry=THREE_ATTEMPTS)
    def handle_sync(order: Order, session: Session) -> None:
        session.execute(text("INSERT INTO effects VALUES (:n)"), {"n": 100 + order.number})

    await sql(sql_app.settings.database, "CREATE TABLE effects (n INTEGER)")
    async with working(sql_app):
        confirmation = await orders.publish(Order(number=1))
        await eventually(lambda: len(runs) == 2)
        message = _raw(b'{"number":1}', message_id=confirmation.message_id)
        for group in ("async", "sync"):
            await sql_app.publish(for_group(message, group))
        await wait_until_drained(sql_app)

    assert await sql(sql_app.settings.database, "SELECT n FROM effects ORDER BY n") == [1, 101]


@pytest.mark.full
async def test_a_handler_that_was_renamed_or_moved_applies_no_message_again(tmp_path: Path) -> None:
    """I1"""
    applied: list[str] = []

    async def work(rename: str, message_id: str | None) -> str:
        app = Reliamq(default_settings(f"embedded:///{tmp_path}/broker.db", tmp_path))
        orders = app.topic("orders", Order)

        async def handle(order: Order, session: AsyncSession) -> None:
            applied.append(f"{rename} {order.number}")

        handle.__qualname__ = rename
        app.handler(orders, group="g", effects="transaction")(handle)
        async with working(app):
            if message_id is not None:
                await app.publish(for_group(_raw(b'{"number":1}', message_id=message_id), "g"))
            confirmation = await orders.publish(Order(number=2))
            await eventually(lambda: f"{rename} 2" in applied)
        return confirmation.message_id

    first = await work("before", None)
    await work("after", first)

    assert applied == ["before 2", "after 2"]


async def test_a_lease_handler_gets_a_fencing_token(sql_app: Reliamq) -> None:
    """I3"""
    orders = sql_app.topic("orders", Order)
    tokens: list[int] = []

    @sql_app.handler(orders, group="g", effects="lease", retry=THREE_ATTEMPTS)
    async def handle(order: Order, token: FencingToken) -> None:
        tokens.append(token.value)
        if len(tokens) == 1:
            raise ValueError("once more")

    async with working(sql_app):
        await orders.publish(Order(number=1))
        await eventually(lambda: len(tokens) == 2)

    assert tokens[0] < tokens[1]


@pytest.mark.soak
async def test_fifty_graceful_stops_under_load_duplicate_nothing_and_lose_nothing(broker: str) -> None:
    """C8"""
    handled: list[int] = []
    redelivered: list[int] = []

    def create_app() -> Reliamq:
        app = Reliamq(default_settings(broker, prefetch=50))
        orders = app.topic("orders", Order, key=lambda order: order.account)

        @app.handler(orders, group="g", effects="repeatable", concurrency=8)
        async def handle(order: Order, delivery: Delivery) -> None:
            await anyio.sleep(0.001)
            handled.append(order.number)
            if delivery.redelivered:
                redelivered.append(order.number)

        return app

    total = 1500
    app = create_app()
    async with app, anyio.create_task_group() as tasks:
        for number in range(total):
            tasks.start_soon(app.topics["orders"].publish, Order(number=number, account=str(number % 17)))
    for _ in range(50):
        before = len(handled)
        async with working(create_app()):
            await eventually(lambda before=before: len(handled) >= min(before + 10, total))  # type: ignore[misc]
    async with working(create_app()):
        await eventually(lambda: len(handled) >= total)

    assert sorted(handled) == list(range(total))
    assert redelivered == []


def _raw(body: bytes, *, message_id: str | None = None) -> Message:
    return Message("orders", body, message_id or new_message_id(), "Order", "test", datetime.now(UTC))
