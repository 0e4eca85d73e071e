"""Handlers that take a list of messages, or that commit once for several."""

from __future__ import annotations

import logging
import random
import runpy
import threading
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from reliamq import Backoff, Batch, ConfigurationError, Delivery, Rate, Reliamq, Topic, outbox
from reliamq.spi import HandlerSignatureError
from reliamq.telemetry.logs import handling
from tests.core.consuming.test_hard_cases import dead_letters_of
from tests.support.docs import titled
from tests.support.local_app import QUICK, Cancelled, Order, settings, working
from tests.support.tenants import sql
from tests.support.tiers import examples
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LONG, BOOK = timedelta(seconds=30), text("INSERT INTO booked VALUES (:number)")


async def waiting(app: Reliamq, topic: Topic[Any], models: Sequence[Any], ids: Sequence[str] = ()) -> None:
    """Publish in order while no worker runs, and make the table for the effects."""
    await sql(app.settings.database, "CREATE TABLE IF NOT EXISTS booked (number)")
    async with app:
        for index, model in enumerate(models):
            await topic.publish(model, id=ids[index] if ids else None)


def numbers(orders: Sequence[Order]) -> list[int]:
    return [order.number for order in orders]


async def booked(app: Reliamq) -> list[int]:
    return await sql(app.settings.database, "SELECT number FROM booked ORDER BY rowid")


async def test_a_batch_ends_when_it_is_full_or_its_time_is_over(app: Reliamq) -> None:
    """C3"""
    orders, calls = app.topic("orders", Order, key=lambda order: order.account), list[list[int]]()

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(4, timedelta(seconds=0.3)))
    async def take(some: list[Order], deliveries: list[Delivery]) -> None:
        assert [orders.decode(one.message) for one in deliveries] == some
        calls.append(numbers(some))

    await waiting(app, orders, [Order(number=number) for number in range(10)])
    async with working(app):
        await eventually(lambda: len(calls) == 3)

    assert calls == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]


async def test_a_batch_waits_for_messages_that_come_later_and_a_stop_releases_it(app: Reliamq) -> None:
    """C8"""
    orders, calls = app.topic("orders", Order, key=lambda order: order.account), list[list[int]]()

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(3, LONG))
    async def take(some: list[Order], deliveries: list[Delivery]) -> None:
        calls.append([order.number * one.attempt for order, one in zip(some, deliveries, strict=True)])

    for first in (1, 5):
        async with working(app):
            for number in range(first, first + (4 if first == 1 else 2)):
                await orders.publish(Order(number=number))
                await anyio.sleep(0.05)
            await eventually(lambda: len(calls) == (1 if first == 1 else 2))  # noqa: B023

    assert calls == [[1, 2, 3], [4, 5, 6]]


@pytest.fixture
def default_batch(monkeypatch: pytest.MonkeyPatch) -> Batch:
    """A batch whose default wait is longer than `eventually` waits, so that no result depends on the timer."""
    endless = timedelta(minutes=1)
    monkeypatch.setattr("reliamq.handlers.options.DEFAULT_BATCH_WAIT", endless)
    return Batch(3, endless)


async def test_by_default_a_batch_takes_what_is_ready_without_waiting(app: Reliamq, default_batch: Batch) -> None:
    orders = app.topic("orders", Order, key=lambda order: order.account)
    calls: list[list[int]] = []

    @app.handler(orders, group="g", effects="repeatable", batch=default_batch)
    async def take(some: list[Order]) -> None:
        calls.append(numbers(some))

    await waiting(app, orders, [Order(number=number) for number in range(5)])
    async with working(app):
        await eventually(lambda: len(calls) == 2)
        await orders.publish(Order(number=5))
        await eventually(lambda: len(calls) == 3)

    assert calls == [[0, 1, 2], [3, 4], [5]]


async def test_by_default_a_rate_limited_batch_waits_for_more_messages(app: Reliamq, default_batch: Batch) -> None:
    orders = app.topic("orders", Order, key=lambda order: order.account)
    calls: list[list[int]] = []

    @app.handler(orders, group="g", effects="repeatable", batch=default_batch, rate=Rate(100))
    async def take(some: list[Order]) -> None:
        calls.append(numbers(some))

    async with working(app):
        for number in range(3):
            await orders.publish(Order(number=number))
            await anyio.sleep(0.1)
        await eventually(lambda: bool(calls))

    assert calls == [[0, 1, 2]]


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_when_a_batch_fails_only_the_guilty_message_counts_attempts(app: Reliamq, kind: str) -> None:
    """C3 C4 I2"""
    orders, attempts = app.topic("orders", Order, key=lambda order: order.account), dict[int, int]()

    def book(some: list[Order], deliveries: list[Delivery], session: Session) -> None:
        attempts.update({order.number: one.attempt for order, one in zip(some, deliveries, strict=True)})
        session.execute(BOOK, [{"number": order.number} for order in some])
        if 3 in numbers(some):
            raise ValueError("poison")

    async def book_async(some: list[Order], deliveries: list[Delivery], session: AsyncSession) -> None:
        await session.run_sync(lambda plain: book(some, deliveries, plain))

    app.handler(orders, group="g", effects="transaction", retry=QUICK)(book if kind == "plain" else book_async)
    await waiting(app, orders, [Order(number=number) for number in range(8)])
    async with working(app):
        (letter,) = await dead_letters_of(app)
        await eventually(lambda: attempts.get(3) == 3)
        while len(await booked(app)) < 7:
            await anyio.sleep(0.02)

    assert await booked(app) == [0, 1, 2, 4, 5, 6, 7]
    assert attempts == dict.fromkeys(range(8), 1) | {3: 3}
    assert (orders.decode(letter.message).number, letter.reason) == (3, "ValueError: poison")


@pytest.mark.parametrize("repeated", [0, 2])
async def test_a_message_that_was_applied_before_has_no_second_effect_and_loses_no_other(
    tmp_path: Path, repeated: int
) -> None:
    """I1: as the first of its batch, and in the middle."""
    for run, sent in enumerate(([repeated], range(4))):
        app = Reliamq(settings(f"embedded:///{tmp_path}/{run}.db", tmp_path))
        orders = app.topic("orders", Order, key=lambda order: order.account)

        @app.handler(orders, group="g", effects="transaction")
        async def book(some: list[Order], session: AsyncSession) -> None:
            await session.execute(BOOK, [{"number": order.number} for order in some])

        await waiting(app, orders, [Order(number=number) for number in sent], list(map(str, sent)))
        async with working(app):
            while len(await booked(app)) < len(sent):
                await anyio.sleep(0.02)

    assert sorted(await booked(app)) == [0, 1, 2, 3]


async def test_after_a_commit_without_an_answer_each_message_is_asked_about(app: Reliamq) -> None:
    """I1: meanwhile another worker has applied the first message, and only that."""
    orders, calls = app.topic("orders", Order, key=lambda order: order.account), list[list[int]]()

    def lose(session: Session) -> None:
        driver = session.connection().connection.driver_connection
        driver.execute("DELETE FROM reliamq_processed WHERE message_id <> '0'")
        driver.execute("DELETE FROM booked WHERE number <> 0")
        driver.commit()
        raise OperationalError("COMMIT", None, ConnectionError(), connection_invalidated=True)

    @app.handler(orders, group="g", effects="transaction")
    def book(some: list[Order], session: Session) -> None:
        calls.append(numbers(some))
        session.execute(BOOK, [{"number": order.number} for order in some])
        if len(calls) == 1:
            event.listen(session, "before_commit", lose)

    await waiting(app, orders, [Order(number=number) for number in range(3)], "012")
    async with working(app):
        await eventually(lambda: len(calls) == 3)

    assert (calls, await booked(app)) == ([[0, 1, 2], [1], [2]], [0, 1, 2])


async def test_a_batch_that_takes_too_long_runs_singly_and_middleware_runs_once_for_each_call(app: Reliamq) -> None:
    """C7"""
    orders, around = app.topic("orders", Order, key=lambda order: order.account), list[str]()

    @app.middleware
    async def note(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        around.append(f"{delivery.message.id}/{delivery.attempt}")
        await call_next()

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.1))
    async def take(some: list[Order]) -> None:
        await anyio.sleep(60 * (len(some) - 1))

    await waiting(app, orders, [Order(number=1), Order(number=2)], "ab")
    async with working(app):
        await eventually(lambda: len(around) == 3)

    assert around == ["a/1", "a/1", "b/1"]


async def test_no_message_waits_for_a_batch_that_cannot_grow_or_that_is_not_for_it(broker: str, tmp_path: Path) -> None:
    """C10: the worker holds three messages at most, and a batch would wait for half a minute."""
    app, calls = Reliamq(settings(broker, tmp_path, prefetch=3)), list[object]()
    orders = app.topic("orders", Order, Cancelled, key=lambda one: type(one).__name__)

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(1000, LONG))
    async def many(some: list[Order]) -> None:
        calls.append(numbers(some))

    @app.handler(orders, group="g", effects="repeatable")
    async def one(cancelled: Cancelled) -> None:
        await anyio.sleep(0.1)
        calls.append(cancelled.number)

    await waiting(app, orders, [Order(number=number) for number in range(3)])
    async with working(app):
        await eventually(lambda: calls == [[0, 1, 2]])
        for model in (Cancelled(number=3), Order(number=4), Cancelled(number=5)):
            await orders.publish(model)
        await eventually(lambda: 5 in calls)


async def test_a_message_that_came_alone_is_not_tried_twice_for_one_attempt(app: Reliamq) -> None:
    """C4"""
    orders, calls = app.topic("orders", Order), list[int]()

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def refuse(some: list[Order]) -> None:
        calls.append(len(some))
        raise ValueError

    async with working(app):
        await orders.publish(Order(number=1))
        await dead_letters_of(app)

    assert calls == [1]


async def test_a_thread_that_hangs_in_a_batch_is_not_blamed_on_its_first_message(broker: str, tmp_path: Path) -> None:
    """C4 C7"""
    app, release = Reliamq(settings(broker, tmp_path, lease=0.2)), threading.Event()
    orders = app.topic("orders", Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="transaction", retry=Backoff(attempts=1), timeout=timedelta(seconds=0.1))
    def book(some: list[Order], session: Session) -> None:
        release.wait(30)
        session.execute(BOOK, [{"number": order.number} for order in some])

    await waiting(app, orders, [Order(number=0), Order(number=1)])
    async with working(app), app.dead_letters() as desk:
        await anyio.sleep(1)
        release.set()
        while [one.unfinished for one in (await app.status()).groups or ()] != [0]:
            await anyio.sleep(0.05)
        assert await desk.list() == []

    assert await booked(app) == [0, 1]


@pytest.mark.parametrize("seed", range(examples(3)))
async def test_each_key_keeps_its_order_through_batches_other_types_and_failures(app: Reliamq, seed: int) -> None:
    """C3: no key is in two calls at once."""
    chance, done, running = random.Random(seed), list[int](), set[int]()
    orders = app.topic("orders", Order, Cancelled, key=lambda one: str(one.number % 7))
    options: dict[str, Any] = {"group": "g", "effects": "repeatable", "retry": Backoff(1000, timedelta(0))}
    overlaps: list[set[int]] = []

    async def handle(some: Sequence[Any]) -> None:
        keys = {one.number % 7 for one in some}
        overlaps.extend([keys & running] if keys & running else [])
        running.update(keys)
        await anyio.sleep(chance.random() / 500)
        running.difference_update(keys)
        if chance.random() < 0.1:
            raise ValueError
        done.extend(numbers(some))

    @app.handler(orders, batch=Batch(chance.randint(2, 30), timedelta(milliseconds=5)), **options)
    async def many(some: list[Order]) -> None:
        await handle(some)

    @app.handler(orders, **options)
    async def one(cancelled: Cancelled) -> None:
        await handle([cancelled])

    async with working(app):
        for number in range(200):
            await orders.publish((Cancelled if chance.random() < 0.15 else Order)(number=number))
        await eventually(lambda: len(done) >= 200)

    assert sorted(done, key=lambda number: number % 7) == sorted(range(200), key=lambda number: number % 7)
    assert overlaps == []


class Base(DeclarativeBase):
    pass


class Booked(Base):
    __tablename__ = "booked"
    number: Mapped[int] = mapped_column(primary_key=True)


def one_by_one(app: Reliamq, kind: str, book: Callable[[Order, Delivery, Session], None], **options: Any) -> Topic[Any]:
    """Register a handler of one order that commits once for four."""
    orders = app.topic("orders", Order, key=lambda order: order.account)

    def plain(order: Order, delivery: Delivery, session: Session) -> None:
        book(order, delivery, session)

    async def awaiting(order: Order, delivery: Delivery, session: AsyncSession) -> None:
        await session.run_sync(lambda inner: book(order, delivery, inner))

    register = app.handler(orders, group="g", effects="transaction", batch=Batch(4, LONG), **options)
    register(plain if kind == "plain" else awaiting)
    return orders


async def until_booked(app: Reliamq, count: int) -> list[int]:
    while len(found := await booked(app)) < count:
        await anyio.sleep(0.02)
    return found


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_calls_for_single_messages_share_a_commit_and_each_sees_the_effects_before(
    app: Reliamq, kind: str
) -> None:
    """I2"""
    sessions, seen, kept = list[Session](), list[tuple[int, int, bool]](), list[Booked]()
    done = app.topic("done", Cancelled, groups=["g"])

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        sessions.append(session)
        objects, rows = len(list(session)), session.connection().scalar(text("SELECT count(*) FROM booked"))
        seen.append((objects, rows, handling.get() is delivery))
        kept.append(Booked(number=order.number))
        session.add(kept[-1])
        outbox.add(session, done, Cancelled(number=order.number))

    await waiting(app, one_by_one(app, kind, book), [Order(number=number) for number in range(8)])
    async with working(app):
        assert await until_booked(app, 8) == list(range(8))

    assert seen == [(0, number, True) for number in range(8)]
    assert [sessions.index(session) for session in sessions] == [0] * 4 + [4] * 4
    for table in ("reliamq_processed", "reliamq_outbox"):
        assert await sql(app.settings.database, f"SELECT count(*) FROM {table}") == [8]


@pytest.mark.parametrize("kind", ["async", "plain"])
@pytest.mark.parametrize("fault", ["raises", "rolls back", "commits"])
async def test_a_call_that_fails_undoes_its_batch_and_only_its_message_counts_attempts(
    app: Reliamq, kind: str, fault: str
) -> None:
    """C4 I2"""
    attempts = dict[int, int]()

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        attempts[order.number] = delivery.attempt
        session.execute(BOOK, {"number": order.number})
        if order.number == 1:
            {"raises": lambda: 1 / 0, "rolls back": session.rollback, "commits": session.commit}[fault]()

    orders = one_by_one(app, kind, book, retry=Backoff(attempts=1))
    await waiting(app, orders, [Order(number=number) for number in range(4)])
    async with working(app):
        (letter,) = await dead_letters_of(app)
        await until_booked(app, 3)

    assert (await booked(app), orders.decode(letter.message).number) == ([0, 2, 3], 1)
    assert attempts == dict.fromkeys(range(4), 1)


async def test_a_thread_whose_batch_was_cut_short_calls_the_handler_no_more_and_commits_nothing(app: Reliamq) -> None:
    """C7 I2"""
    calls, is_late = list[int](), threading.Event()

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        calls.append(order.number)
        session.execute(BOOK, {"number": order.number})
        if calls == [0, 1]:
            is_late.wait(30)

    def note(record: logging.LogRecord) -> bool:
        if "was interrupted" in record.getMessage():
            is_late.set()
        return True

    orders = one_by_one(app, "plain", book, timeout=timedelta(seconds=2))
    await waiting(app, orders, [Order(number=number) for number in range(4)])
    logging.getLogger("reliamq.consuming").addFilter(note)
    try:
        async with working(app):
            assert await until_booked(app, 4) == [0, 1, 2, 3]
    finally:
        logging.getLogger("reliamq.consuming").removeFilter(note)

    assert calls == [0, 1, 0, 1, 2, 3]


async def test_a_thread_whose_worker_was_cancelled_calls_the_handler_no_more_and_commits_nothing(app: Reliamq) -> None:
    """C8"""
    calls, is_gone, has_ended = list[int](), threading.Event(), threading.Event()

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        calls.append(order.number)
        session.execute(BOOK, {"number": order.number})
        if order.number == 0:
            event.listen(session, "after_transaction_end", lambda _, ended: ended.parent or has_ended.set())
            is_gone.wait(30)

    await waiting(app, one_by_one(app, "plain", book), [Order(number=number) for number in range(4)])
    with anyio.CancelScope() as scope:
        async with working(app):
            await eventually(lambda: calls == [0])
            scope.cancel()
    is_gone.set()
    await eventually(has_ended.is_set)

    assert (calls, await booked(app)) == ([0], [])


async def test_middleware_runs_around_each_commit_so_single_messages_share_none(
    app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    around = list[str]()

    @app.middleware
    async def note(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        around.append(delivery.message.id)

    orders = one_by_one(app, "async", lambda order, delivery, session: None)
    await waiting(app, orders, [Order(number=number) for number in range(4)], "abcd")
    async with working(app):
        await eventually(lambda: around == list("abcd"))

    assert "commits each message alone in spite of batch=" in caplog.text


def test_what_cannot_take_batches_is_refused_with_the_reason(app: Reliamq) -> None:
    orders = app.topic("orders", Order)

    async def many(some: list[Order]) -> None: ...
    async def one(order: Order) -> None: ...
    async def mixed(some: list[Order], delivery: Delivery) -> None: ...

    for register, function, says in (
        (app.handler(orders, group="g", effects="lease"), many, 'takes a batch, which needs effects="repeatable"'),
        (app.handler(orders, group="g", effects="repeatable", batch=Batch()), one, "'order' must be a list"),
        (app.handler(orders, group="g", effects="lease", batch=Batch()), one, "takes a batch, which needs"),
        (app.handler(orders, group="g", effects="transaction", batch=Batch(), rate=Rate(1)), one, "a rate and a batch"),
        (app.handler(orders, group="g", effects="repeatable"), mixed, "'delivery' must be a list"),
    ):
        with pytest.raises(HandlerSignatureError, match=says):
            register(function)
    with pytest.raises(ConfigurationError, match="Batch: size must be at least 1"):
        Batch(0)
    with pytest.raises(ConfigurationError, match="batch must be a Batch, not int 100"):
        app.handler(orders, group="g", effects="repeatable", batch=100)(many)


async def test_the_batch_of_the_manual_is_booked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sales_report.py").write_text(titled("guides/batches.md", "sales_report.py"))
    monkeypatch.setenv("RELIAMQ_BROKER", f"embedded:///{tmp_path}/broker.db")
    monkeypatch.setenv("RELIAMQ_DATABASE", database := f"sqlite:///{tmp_path}/database.db")
    program = runpy.run_path(str(tmp_path / "sales_report.py"))
    await sql(database, "CREATE TABLE sales (account, amount)")

    async with working(program["app"]):
        for amount in (5, 7):
            await program["orders"].publish(program["OrderPlaced"](order=amount, account="ada", amount=amount))
        while len(amounts := await sql(database, "SELECT amount FROM sales")) < 2:
            await anyio.sleep(0.02)

    assert amounts == [5, 7]


async def test_a_batch_size_above_the_prefetch_is_reported(app: Reliamq, caplog: pytest.LogCaptureFixture) -> None:
    @app.handler(app.topic("orders", Order), group="g", effects="repeatable", batch=Batch(size=1000))
    async def handle(orders: list[Order]) -> None: ...

    async with working(app):
        await eventually(lambda: "raise worker.prefetch to at least 1000" in caplog.text)
