"""Handlers that take a list of messages, or that commit once for several."""

from __future__ import annotations

import logging
import random
import runpy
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
from tests.core.consuming.conftest import (
    LEASE_SECONDS,
    PROMPTLY,
    THREE_ATTEMPTS,
    default_settings,
    wait_for_dead_letters,
    wait_until_drained,
)
from tests.support.docs import titled
from tests.support.local_app import Cancelled, Order, working
from tests.support.tenants import sql
from tests.support.tiers import examples, full
from tests.support.virtual_time import ThreadEvent
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]
LONG = timedelta(seconds=30)
BOOK = text("INSERT INTO booked VALUES (:number)")


async def publish_backlog(app: Reliamq, topic: Topic[Any], models: Sequence[Any], ids: Sequence[str] = ()) -> None:
    """Publish in order while no worker runs, and create the table for the effects if there is a database."""
    if app.settings.database:
        await sql(app.settings.database, "CREATE TABLE IF NOT EXISTS booked (number)")
    async with app:
        for index, model in enumerate(models):
            await topic.publish(model, id=ids[index] if ids else None)


def numbers(orders: Sequence[Order]) -> list[int]:
    return [order.number for order in orders]


async def booked(app: Reliamq) -> list[int]:
    return await sql(app.settings.database, "SELECT number FROM booked ORDER BY rowid")


async def test_a_batch_closes_when_it_is_full_or_its_wait_has_elapsed(app: Reliamq) -> None:
    """C3"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    calls = list[list[int]]()

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(4, timedelta(seconds=0.3)))
    async def handle(batch: list[Order], deliveries: list[Delivery]) -> None:
        assert [orders.decode(delivery.message) for delivery in deliveries] == batch
        calls.append(numbers(batch))

    await publish_backlog(app, orders, [Order(number=number) for number in range(10)])
    async with working(app):
        await eventually(lambda: len(calls) == 3)

    assert calls == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]


async def test_a_batch_waits_for_later_messages_and_a_stop_releases_it(app: Reliamq) -> None:
    """C8"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    calls = list[list[int]]()

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(3, LONG))
    async def handle(batch: list[Order], deliveries: list[Delivery]) -> None:
        calls.append([order.number * delivery.attempt for order, delivery in zip(batch, deliveries, strict=True)])

    for first in (1, 5):
        async with working(app):
            for number in range(first, first + (4 if first == 1 else 2)):
                await orders.publish(Order(number=number))
                await anyio.sleep(0.05)
            await eventually(lambda: len(calls) == (1 if first == 1 else 2), PROMPTLY)  # noqa: B023

    assert calls == [[1, 2, 3], [4, 5, 6]]


async def test_by_default_a_batch_takes_the_available_messages_without_waiting(app: Reliamq) -> None:
    orders = app.topic("orders", Order, key=lambda order: order.account)
    calls: list[list[int]] = []

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(3))
    async def handle(batch: list[Order]) -> None:
        calls.append(numbers(batch))

    await publish_backlog(app, orders, [Order(number=number) for number in range(5)])
    async with working(app):
        await eventually(lambda: len(calls) == 2)
        await orders.publish(Order(number=5))
        await eventually(lambda: len(calls) == 3, Batch().within.total_seconds() / 2)

    assert calls == [[0, 1, 2], [3, 4], [5]]


async def test_by_default_a_rate_limited_batch_waits_for_more_messages(sql_app: Reliamq) -> None:
    orders = sql_app.topic("orders", Order, key=lambda order: order.account)
    calls: list[list[int]] = []

    @sql_app.handler(orders, group="g", effects="repeatable", batch=Batch(3), rate=Rate(100))
    async def handle(batch: list[Order]) -> None:
        calls.append(numbers(batch))

    async with working(sql_app):
        for number in range(3):
            await orders.publish(Order(number=number))
            await anyio.sleep(Batch().within.total_seconds() / 4)
        await eventually(lambda: bool(calls))

    assert calls == [[0, 1, 2]]


@pytest.mark.parametrize("kind", ["async", *full("sync")])
async def test_when_a_batch_fails_only_the_poison_message_counts_attempts(sql_app: Reliamq, kind: str) -> None:
    """C3 C4 I2"""
    orders = sql_app.topic("orders", Order, key=lambda order: order.account)
    attempts = dict[int, int]()

    def book(batch: list[Order], deliveries: list[Delivery], session: Session) -> None:
        attempts.update({order.number: delivery.attempt for order, delivery in zip(batch, deliveries, strict=True)})
        session.execute(BOOK, [{"number": order.number} for order in batch])
        if 3 in numbers(batch):
            raise ValueError("poison")

    async def book_async(batch: list[Order], deliveries: list[Delivery], session: AsyncSession) -> None:
        await session.run_sync(lambda inner: book(batch, deliveries, inner))

    sql_app.handler(orders, group="g", effects="transaction", retry=THREE_ATTEMPTS)(
        book if kind == "sync" else book_async
    )
    await publish_backlog(sql_app, orders, [Order(number=number) for number in range(8)])
    async with working(sql_app):
        (record,) = await wait_for_dead_letters(sql_app)
        await eventually(lambda: attempts.get(3) == 3)
        await wait_until_drained(sql_app)

    assert await booked(sql_app) == [0, 1, 2, 4, 5, 6, 7]
    assert attempts == dict.fromkeys(range(8), 1) | {3: 3}
    assert (orders.decode(record.message).number, record.reason) == (3, "ValueError: poison")


@pytest.mark.parametrize("repeated", [*full(0), 2])
async def test_a_duplicate_in_a_batch_is_skipped_and_the_other_messages_are_applied(
    tmp_path: Path, repeated: int
) -> None:
    """I1: as the first of its batch, and in the middle."""
    for run, sent in enumerate(([repeated], range(4))):
        app = Reliamq(default_settings(f"embedded:///{tmp_path}/{run}.db", tmp_path))
        orders = app.topic("orders", Order, key=lambda order: order.account)

        @app.handler(orders, group="g", effects="transaction")
        async def book(batch: list[Order], session: AsyncSession) -> None:
            await session.execute(BOOK, [{"number": order.number} for order in batch])

        await publish_backlog(app, orders, [Order(number=number) for number in sent], list(map(str, sent)))
        async with working(app):
            await wait_until_drained(app)

    assert sorted(await booked(app)) == [0, 1, 2, 3]


async def test_after_a_commit_in_doubt_the_inbox_is_checked_for_each_message(sql_app: Reliamq) -> None:
    """I1: meanwhile another worker has applied the first message, and only that."""
    orders = sql_app.topic("orders", Order, key=lambda order: order.account)
    calls = list[list[int]]()

    def lose_the_reply(session: Session) -> None:
        driver = session.connection().connection.driver_connection
        driver.execute("DELETE FROM reliamq_processed WHERE message_id <> '0'")
        driver.execute("DELETE FROM booked WHERE number <> 0")
        driver.commit()
        raise OperationalError("COMMIT", None, ConnectionError(), connection_invalidated=True)

    @sql_app.handler(orders, group="g", effects="transaction")
    def book(batch: list[Order], session: Session) -> None:
        calls.append(numbers(batch))
        session.execute(BOOK, [{"number": order.number} for order in batch])
        if len(calls) == 1:
            event.listen(session, "before_commit", lose_the_reply)

    await publish_backlog(sql_app, orders, [Order(number=number) for number in range(3)], "012")
    async with working(sql_app):
        await eventually(lambda: len(calls) == 3)

    assert (calls, await booked(sql_app)) == ([[0, 1, 2], [1], [2]], [0, 1, 2])


async def test_a_batch_that_times_out_is_split_and_middleware_runs_once_for_each_call(app: Reliamq) -> None:
    """C7"""
    orders = app.topic("orders", Order, key=lambda order: order.account)
    calls = list[str]()

    @app.middleware
    async def record_call(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        calls.append(f"{delivery.message.id}/{delivery.attempt}")
        await call_next()

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=0.1))
    async def handle(batch: list[Order]) -> None:
        await anyio.sleep(60 * (len(batch) - 1))

    await publish_backlog(app, orders, [Order(number=1), Order(number=2)], "ab")
    async with working(app):
        await eventually(lambda: len(calls) == 3)

    assert calls == ["a/1", "a/1", "b/1"]


async def test_no_message_waits_for_a_batch_that_cannot_grow_or_has_another_type(broker: str) -> None:
    """C10: the worker holds three messages at most, and a batch would wait for half a minute."""
    app = Reliamq(default_settings(broker, prefetch=3))
    calls = list[object]()
    orders = app.topic("orders", Order, Cancelled, key=lambda model: type(model).__name__)

    @app.handler(orders, group="g", effects="repeatable", batch=Batch(1000, LONG))
    async def handle_batch(batch: list[Order]) -> None:
        calls.append(numbers(batch))

    @app.handler(orders, group="g", effects="repeatable")
    async def handle_single(cancelled: Cancelled) -> None:
        await anyio.sleep(0.1)
        calls.append(cancelled.number)

    await publish_backlog(app, orders, [Order(number=number) for number in range(3)])
    async with working(app):
        await eventually(lambda: calls == [[0, 1, 2]], PROMPTLY)
        for model in (Cancelled(number=3), Order(number=4), Cancelled(number=5)):
            await orders.publish(model)
        await eventually(lambda: 5 in calls, PROMPTLY)


async def test_a_batch_of_one_message_is_not_run_twice_in_one_attempt(app: Reliamq) -> None:
    """C4"""
    orders = app.topic("orders", Order)
    calls = list[int]()

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=1))
    async def refuse(batch: list[Order]) -> None:
        calls.append(len(batch))
        raise ValueError

    async with working(app):
        await orders.publish(Order(number=1))
        await wait_for_dead_letters(app)

    assert calls == [1]


@pytest.mark.full
async def test_a_thread_that_hangs_in_a_batch_is_not_blamed_on_its_first_message(broker: str, tmp_path: Path) -> None:
    """C4 C7"""
    app = Reliamq(default_settings(broker, tmp_path))
    release = ThreadEvent()
    orders = app.topic("orders", Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="transaction", retry=Backoff(attempts=1), timeout=timedelta(seconds=0.1))
    def book(batch: list[Order], session: Session) -> None:
        release.wait()
        session.execute(BOOK, [{"number": order.number} for order in batch])

    await publish_backlog(app, orders, [Order(number=0), Order(number=1)])
    async with working(app), app.dead_letters() as queue:
        await anyio.sleep(LEASE_SECONDS + 5)
        release.set()
        await wait_until_drained(app)
        assert await queue.list() == []

    assert await booked(app) == [0, 1]


@pytest.mark.parametrize(
    ("seed", "count"), [(0, 70), *(pytest.param(seed, 200, marks=pytest.mark.full) for seed in range(1, examples(3)))]
)
async def test_each_key_keeps_its_order_through_batches_other_types_and_failures(
    app: Reliamq, seed: int, count: int
) -> None:
    """C3: no key is in two calls at once."""
    generator = random.Random(seed)
    done = list[int]()
    running = set[int]()
    orders = app.topic("orders", Order, Cancelled, key=lambda model: str(model.number % 7))
    options: dict[str, Any] = {"group": "g", "effects": "repeatable", "retry": Backoff(1000, timedelta(0))}
    overlaps: list[set[int]] = []

    async def handle(batch: Sequence[Any]) -> None:
        keys = {model.number % 7 for model in batch}
        overlaps.extend([keys & running] if keys & running else [])
        running.update(keys)
        await anyio.sleep(generator.random() / 500)
        running.difference_update(keys)
        if generator.random() < 0.1:
            raise ValueError
        done.extend(numbers(batch))

    @app.handler(orders, batch=Batch(generator.randint(2, 30), timedelta(milliseconds=5)), **options)
    async def handle_batch(batch: list[Order]) -> None:
        await handle(batch)

    @app.handler(orders, **options)
    async def handle_single(cancelled: Cancelled) -> None:
        await handle([cancelled])

    async with working(app):
        for number in range(count):
            await anyio.sleep(generator.random() / 500)
            await orders.publish((Cancelled if generator.random() < 0.15 else Order)(number=number))
        await eventually(lambda: len(done) >= count)

    assert sorted(done, key=lambda number: number % 7) == sorted(range(count), key=lambda number: number % 7)
    assert overlaps == []


class Base(DeclarativeBase):
    pass


class Booked(Base):
    __tablename__ = "booked"
    number: Mapped[int] = mapped_column(primary_key=True)


def register_shared_commit(
    app: Reliamq, kind: str, book: Callable[[Order, Delivery, Session], None], **options: Any
) -> Topic[Any]:
    """Register a handler of one order that commits once for four."""
    orders = app.topic("orders", Order, key=lambda order: order.account)

    def handle_sync(order: Order, delivery: Delivery, session: Session) -> None:
        book(order, delivery, session)

    async def handle_async(order: Order, delivery: Delivery, session: AsyncSession) -> None:
        await session.run_sync(lambda inner: book(order, delivery, inner))

    register = app.handler(orders, group="g", effects="transaction", batch=Batch(4, LONG), **options)
    register(handle_sync if kind == "sync" else handle_async)
    return orders


async def booked_when_drained(app: Reliamq) -> list[int]:
    await wait_until_drained(app)
    return await booked(app)


@pytest.mark.parametrize("kind", ["async", *full("sync")])
async def test_calls_for_single_messages_share_a_commit_and_each_sees_the_effects_before(
    sql_app: Reliamq, kind: str
) -> None:
    """I2"""
    sessions = list[Session]()
    seen = list[tuple[int, int, bool]]()
    kept = list[Booked]()
    done = sql_app.topic("done", Cancelled, groups=["g"])

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        sessions.append(session)
        objects = len(list(session))
        rows = session.connection().scalar(text("SELECT count(*) FROM booked"))
        seen.append((objects, rows, handling.get() is delivery))
        kept.append(Booked(number=order.number))
        session.add(kept[-1])
        outbox.add(session, done, Cancelled(number=order.number))

    await publish_backlog(
        sql_app, register_shared_commit(sql_app, kind, book), [Order(number=number) for number in range(8)]
    )
    async with working(sql_app):
        assert await booked_when_drained(sql_app) == list(range(8))

    assert seen == [(0, number, True) for number in range(8)]
    assert [sessions.index(session) for session in sessions] == [0] * 4 + [4] * 4
    for table in ("reliamq_processed", "reliamq_outbox"):
        assert await sql(sql_app.settings.database, f"SELECT count(*) FROM {table}") == [8]


@pytest.mark.parametrize("kind", [*full("async"), "sync"])
@pytest.mark.parametrize("fault", ["raises", *full("rolls back", "commits")])
async def test_a_call_that_fails_undoes_its_batch_and_only_its_message_counts_attempts(
    sql_app: Reliamq, kind: str, fault: str
) -> None:
    """C4 I2"""
    attempts = dict[int, int]()

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        attempts[order.number] = delivery.attempt
        session.execute(BOOK, {"number": order.number})
        if order.number == 1:
            {"raises": lambda: 1 / 0, "rolls back": session.rollback, "commits": session.commit}[fault]()

    orders = register_shared_commit(sql_app, kind, book, retry=Backoff(attempts=1))
    await publish_backlog(sql_app, orders, [Order(number=number) for number in range(4)])
    async with working(sql_app):
        (record,) = await wait_for_dead_letters(sql_app)
        await wait_until_drained(sql_app)

    assert (await booked(sql_app), orders.decode(record.message).number) == ([0, 2, 3], 1)
    assert attempts == dict.fromkeys(range(4), 1)


@pytest.mark.full
async def test_a_thread_whose_batch_timed_out_stops_calling_the_handler_and_commits_nothing(sql_app: Reliamq) -> None:
    """C7 I2"""
    calls = list[int]()
    has_timed_out = ThreadEvent()

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        calls.append(order.number)
        session.execute(BOOK, {"number": order.number})
        if calls == [0, 1]:
            has_timed_out.wait()

    def detect_timeout(record: logging.LogRecord) -> bool:
        if "was interrupted" in record.getMessage():
            has_timed_out.set()
        return True

    orders = register_shared_commit(sql_app, "sync", book, timeout=timedelta(seconds=2))
    await publish_backlog(sql_app, orders, [Order(number=number) for number in range(4)])
    logging.getLogger("reliamq.consuming").addFilter(detect_timeout)
    try:
        async with working(sql_app):
            assert await booked_when_drained(sql_app) == [0, 1, 2, 3]
    finally:
        logging.getLogger("reliamq.consuming").removeFilter(detect_timeout)

    assert calls == [0, 1, 0, 1, 2, 3]


@pytest.mark.full
async def test_a_thread_whose_worker_was_cancelled_stops_calling_the_handler_and_commits_nothing(
    sql_app: Reliamq,
) -> None:
    """C8"""
    calls = list[int]()
    is_cancelled = ThreadEvent()
    has_ended = ThreadEvent()

    def book(order: Order, delivery: Delivery, session: Session) -> None:
        calls.append(order.number)
        session.execute(BOOK, {"number": order.number})
        if order.number == 0:
            event.listen(session, "after_transaction_end", lambda _, ended: ended.parent or has_ended.set())
            is_cancelled.wait()

    await publish_backlog(
        sql_app, register_shared_commit(sql_app, "sync", book), [Order(number=number) for number in range(4)]
    )
    with anyio.CancelScope() as scope:
        async with working(sql_app):
            await eventually(lambda: calls == [0])
            scope.cancel()
    is_cancelled.set()
    await eventually(has_ended.is_set)

    assert (calls, await booked(sql_app)) == ([0], [])


@pytest.mark.full
async def test_middleware_disables_shared_commits(sql_app: Reliamq, caplog: pytest.LogCaptureFixture) -> None:
    calls = list[str]()

    @sql_app.middleware
    async def record_call(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        calls.append(delivery.message.id)

    orders = register_shared_commit(sql_app, "async", lambda order, delivery, session: None)
    await publish_backlog(sql_app, orders, [Order(number=number) for number in range(4)], "abcd")
    async with working(sql_app):
        await eventually(lambda: calls == list("abcd"))

    assert "commits each message alone in spite of batch=" in caplog.text


def test_an_invalid_batch_handler_is_refused_with_the_reason(app: Reliamq) -> None:
    orders = app.topic("orders", Order)

    async def handle_batch(batch: list[Order]) -> None: ...
    async def handle_single(order: Order) -> None: ...
    async def mixed(batch: list[Order], delivery: Delivery) -> None: ...

    for register, function, expected in (
        (
            app.handler(orders, group="g", effects="lease"),
            handle_batch,
            'takes a batch, which needs effects="repeatable"',
        ),
        (app.handler(orders, group="g", effects="repeatable", batch=Batch()), handle_single, "'order' must be a list"),
        (app.handler(orders, group="g", effects="lease", batch=Batch()), handle_single, "takes a batch, which needs"),
        (
            app.handler(orders, group="g", effects="transaction", batch=Batch(), rate=Rate(1)),
            handle_single,
            "a rate and a batch",
        ),
        (app.handler(orders, group="g", effects="repeatable"), mixed, "'delivery' must be a list"),
    ):
        with pytest.raises(HandlerSignatureError, match=expected):
            register(function)
    with pytest.raises(ConfigurationError, match="Batch: size must be at least 1"):
        Batch(0)
    with pytest.raises(ConfigurationError, match="batch must be a Batch, not int 100"):
        app.handler(orders, group="g", effects="repeatable", batch=100)(handle_batch)


@pytest.mark.full
async def test_the_batch_example_of_the_manual_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sales_report.py").write_text(titled("guides/batches.md", "sales_report.py"))
    monkeypatch.setenv("RELIAMQ_BROKER", f"embedded:///{tmp_path}/broker.db")
    monkeypatch.setenv("RELIAMQ_DATABASE", database := f"sqlite:///{tmp_path}/database.db")
    program = runpy.run_path(str(tmp_path / "sales_report.py"))
    await sql(database, "CREATE TABLE sales (account, amount)")

    async with working(program["app"]):
        for amount in (5, 7):
            await program["orders"].publish(program["OrderPlaced"](order=amount, account="ada", amount=amount))
        await wait_until_drained(program["app"])

    assert await sql(database, "SELECT amount FROM sales") == [5, 7]


async def test_a_batch_size_above_the_prefetch_is_reported(app: Reliamq, caplog: pytest.LogCaptureFixture) -> None:
    @app.handler(app.topic("orders", Order), group="g", effects="repeatable", batch=Batch(size=1000))
    async def handle(orders: list[Order]) -> None: ...

    async with working(app):
        await eventually(lambda: "raise worker.prefetch to at least 1000" in caplog.text)
