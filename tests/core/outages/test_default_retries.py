"""With the production profile, the default retry policy waits out an outage of a handler's dependency."""

from __future__ import annotations

import errno
import socket
import sqlite3
import urllib.error
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import anyio
import asyncpg
import botocore.exceptions
import django.db
import httpx
import psycopg
import psycopg_pool
import pymysql
import pytest
import redis
import requests
import urllib3
from sqlalchemy import exc
from sqlalchemy.orm.exc import StaleDataError

from reliamq import (
    Backoff,
    BrokerUnavailable,
    CircuitBreaker,
    DeadLetter,
    Delivery,
    Reliamq,
    RetryAfter,
    Router,
    Saga,
    SagaContext,
    Settings,
    Tenant,
    Unconfirmed,
)
from reliamq.testing import run
from tests.support.local_app import Cancelled, Order, working
from tests.support.memory_log import MemoryBroker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Shop:
    """An application whose handler raises `error` for the orders that `fails` selects."""

    def __init__(self, app: Reliamq | None = None, *, is_keyed: bool = True, **options: Any) -> None:
        self.app = app or Reliamq(Settings(profile="production"))
        key = (lambda order: getattr(order, "account", "other")) if is_keyed else None
        self.orders = self.app.topic("orders", Order, Cancelled, key=key)
        self.error: Exception | None = ConnectionError("the bank is unreachable")
        self.fails: Callable[[Order], bool] = lambda order: True
        self.calls: list[Delivery] = []
        self.done: list[int] = []

        @self.app.handler(self.orders, group="billing", effects="repeatable", **options)
        async def charge(order: Order, delivery: Delivery) -> None:
            self.calls.append(delivery)
            if self.error is not None and self.fails(order):
                raise self.error
            self.done.append(order.number)


def on_broker(broker: MemoryBroker, folder: Path, **settings: Any) -> Reliamq:
    production = Settings(
        profile="production", database=f"sqlite:///{folder}/shop.db", reconcile={"every": 0}, **settings
    )
    return Reliamq(production, backend=broker.backend(partitions=1))


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


def while_handling(error: Exception, context: Exception) -> Exception:
    error.__context__ = context
    return error


def from_sqlalchemy(original: Exception, kind: type = exc.OperationalError, **options: Any) -> Exception:
    return caused(kind("SELECT 1", None, original, **options), original)


OUTAGES = {
    "refused": ConnectionRefusedError(),
    "timeout": TimeoutError(),
    "dns": socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
    "no route": OSError(errno.EHOSTUNREACH, "No route to host"),
    "all addresses refused": OSError("Multiple exceptions: [Errno 111] Connect call failed, [Errno 111] Connect call"),
    "urllib": urllib.error.URLError(ConnectionRefusedError()),
    "httpx connect": httpx.ConnectError("refused"),
    "httpx timeout": httpx.ReadTimeout("slow"),
    "httpx disconnect": httpx.RemoteProtocolError("Server disconnected without sending a response."),
    "requests connect": requests.ConnectionError(),
    "requests timeout": requests.ReadTimeout(),
    "urllib3": urllib3.exceptions.ProtocolError("Connection aborted."),
    "redis connect": redis.ConnectionError(),
    "redis timeout": redis.TimeoutError(),
    "botocore": botocore.exceptions.ReadTimeoutError(endpoint_url="bank"),
    "wrapped": caused(RuntimeError("the payment failed"), ConnectionResetError()),
    "group": ExceptionGroup("tasks", [ConnectionError(), ExceptionGroup("inner", [httpx.ConnectTimeout("slow")])]),
    "broker": BrokerUnavailable("kafka://broker", "down"),
    "unconfirmed": Unconfirmed("receipts", "1", "no answer"),
    "pool timeout": exc.TimeoutError(),
    "invalidated": from_sqlalchemy(Exception("connection is closed"), exc.InterfaceError, connection_invalidated=True),
    "statement timeout": from_sqlalchemy(psycopg.errors.QueryCanceled()),
    "lock timeout": from_sqlalchemy(psycopg.errors.LockNotAvailable()),
    "deadlock": from_sqlalchemy(psycopg.errors.DeadlockDetected()),
    "read-only": from_sqlalchemy(psycopg.errors.ReadOnlySqlTransaction(), exc.InternalError),
    "psycopg lost": psycopg.OperationalError("server closed the connection unexpectedly"),
    "psycopg pool": psycopg_pool.PoolTimeout(),
    "asyncpg connections": asyncpg.TooManyConnectionsError(),
    "asyncpg serialization": asyncpg.SerializationError(),
    "mysql lost": pymysql.OperationalError(2013, "Lost connection to MySQL server during query"),
    "mysql lock timeout": pymysql.OperationalError(1205, "Lock wait timeout exceeded"),
    "mysql statement timeout": pymysql.OperationalError(3024, "maximum statement execution time exceeded"),
    "django": caused(django.db.OperationalError(), psycopg.errors.AdminShutdown()),
}
BUGS = {
    "value": ValueError(),
    "file": FileNotFoundError(errno.ENOENT, "No such file"),
    "error number of a file": OSError(2003, "this is not MySQL's"),
    "bug in an except block": while_handling(KeyError(), ConnectionError()),
    "mixed group": ExceptionGroup("tasks", [ConnectionError(), KeyError()]),
    "httpx url": httpx.UnsupportedProtocol("no scheme"),
    "requests status": requests.HTTPError("404"),
    "redis command": redis.ResponseError("WRONGTYPE"),
    "integrity": from_sqlalchemy(psycopg.errors.UniqueViolation(), exc.IntegrityError),
    "missing table": from_sqlalchemy(psycopg.errors.UndefinedTable(), exc.ProgrammingError),
    "parameter": from_sqlalchemy(psycopg.ProgrammingError("cannot adapt type"), exc.ProgrammingError),
    "currval": from_sqlalchemy(psycopg.errors.ObjectNotInPrerequisiteState()),
    "missing row": StaleDataError(),
    "swallowed flush error": exc.PendingRollbackError(),
    "mysql column": pymysql.OperationalError(1054, "Unknown column"),
    "django on sqlite": caused(django.db.OperationalError(), sqlite3.OperationalError("no such table")),
    "retry after": caused(RetryAfter(timedelta(seconds=1)), ConnectionError()),
}


async def test_outages_are_waited_out_and_bugs_are_dead_lettered_after_eight_attempts(tmp_path: Path) -> None:
    errors = OUTAGES | BUGS
    app = on_broker(MemoryBroker(), tmp_path)
    orders = app.topic("orders", Order, key=lambda order: order.account)

    @app.handler(orders, group="billing", effects="repeatable")
    async def charge(order: Order) -> None:
        raise errors[order.account]

    async with working(app), app.dead_letters() as queue:
        for name in errors:
            await orders.publish(Order(number=1, account=name))
        await anyio.sleep(135)

        dead = {orders.decode(record.message).account: record.attempts for record in await queue.list()}
        assert dead == dict.fromkeys(BUGS, 8)


async def test_a_key_stays_in_order_through_an_outage_of_an_hour_and_resumes_soon() -> None:
    shop = Shop()
    async with run(shop.app) as stage:
        for number in range(3):
            await stage.publish(shop.orders, Order(number=number))
        await stage.advance(hours=1)

        shop.error = None
        await stage.advance(seconds=17)

        assert shop.done == [0, 1, 2]
        assert len({call.message.id for call in shop.calls[:-2]}) == 1
        assert not any(call.is_last_attempt for call in shop.calls)


async def test_a_message_that_always_fails_holds_only_its_key_and_is_dead_lettered_after_the_hour() -> None:
    shop = Shop()
    shop.fails = lambda order: order.number == 0

    async with run(shop.app) as stage:
        await stage.publish(shop.orders, Order(number=0))
        await stage.publish(shop.orders, Order(number=1))
        await stage.advance(minutes=59)
        await stage.publish(shop.orders, Order(number=2, account="bob"))
        await stage.settled()
        assert shop.done == [2]

        await stage.advance(minutes=4)
        assert [record.attempts for record in stage.dead_letters] == [8]
        assert shop.calls[-1].is_last_attempt
        assert shop.done == [2, 1]


@pytest.mark.parametrize("is_lasting", [False, True])
async def test_another_error_after_an_outage_has_the_remaining_attempts(is_lasting: bool) -> None:
    shop = Shop()
    async with run(shop.app) as stage:
        await stage.publish(shop.orders, Order(number=0))
        await stage.publish(shop.orders, Order(number=1))
        await stage.advance(minutes=10)

        shop.error = ValueError("the bank is starting, and returns no JSON")
        shop.fails = lambda order: order.number == 0 and (is_lasting or shop.calls[-1].attempt == 5)
        await stage.advance(minutes=3)

        assert [record.attempts for record in stage.dead_letters] == ([8] if is_lasting else [])
        assert shop.done == ([1] if is_lasting else [0, 1])


@pytest.mark.parametrize(
    ("profile", "options", "seconds"),
    [
        ("default", {}, 128),
        ("production", {"retry": Backoff()}, 128),
        ("production", {"outage": CircuitBreaker(on=ConnectionError, patience=timedelta(seconds=1))}, 1200),
    ],
)
async def test_explicit_policies_and_the_default_profile_do_not_wait(
    profile: str, options: dict[str, Any], seconds: int
) -> None:
    shop = Shop(Reliamq(Settings(profile=profile)), **options)
    async with run(shop.app) as stage:
        await stage.publish(shop.orders, Order(number=0))
        await stage.advance(seconds=seconds)

        assert [record.attempts for record in stage.dead_letters] == [8]


async def test_a_circuit_breaker_for_other_errors_does_not_shorten_the_wait() -> None:
    shop = Shop(outage=CircuitBreaker(on=httpx.TransportError))
    async with run(shop.app) as stage:
        await stage.publish(shop.orders, Order(number=0))
        await stage.advance(minutes=5)

        assert not stage.dead_letters


async def test_the_last_attempt_counts_although_it_meets_an_outage(tmp_path: Path) -> None:
    app = on_broker(MemoryBroker(), tmp_path)
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="repeatable")
    async def charge(order: Order, delivery: Delivery) -> None:
        raise ConnectionError if delivery.is_last_attempt else ValueError

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Order(number=0))
        await anyio.sleep(135)

        assert [record.attempts for record in await queue.list()] == [8]


@pytest.mark.full
async def test_the_outage_of_one_tenant_does_not_delay_another() -> None:
    tenants = [Tenant(name, database=f"sqlite:///{name}.db") for name in ("acme", "bolt")]
    shop = Shop(Reliamq(Settings(profile="production"), tenants=lambda: tenants))
    shop.fails = lambda order: order.number == 0

    async with run(shop.app) as stage:
        await stage.publish(shop.orders, Order(number=0), tenant="acme")
        await stage.publish(shop.orders, Order(number=1), tenant="acme")
        await stage.advance(minutes=4)
        await stage.publish(shop.orders, Order(number=2), tenant="bolt")
        await stage.settled()

        shop.error = None
        await stage.advance(seconds=17)

        assert shop.done == [2, 0, 1]


async def test_a_handler_can_dead_letter_a_connection_error() -> None:
    shop = Shop()
    async with run(shop.app) as stage:
        await stage.publish(shop.orders, Order(number=0))
        await stage.advance(minutes=1)

        shop.error = caused(DeadLetter("the host is gone for good"), ConnectionError())
        await stage.advance(seconds=17)

        assert len(stage.dead_letters) == 1


@pytest.mark.full
async def test_routers_batches_sagas_and_schedules_wait_too() -> None:
    app = Reliamq(Settings(profile="production"))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    router = Router()
    saga = Saga("checkout", Cancelled)
    done: dict[str, list[int]] = {"router": [], "batch": [], "saga": [], "schedule": []}
    is_down = True

    def record(name: str, *numbers: int) -> None:
        if is_down:
            raise ConnectionError
        done[name] += numbers

    @router.handler(orders, group="router", effects="lease")
    def routed(order: Order) -> None:
        record("router", order.number)

    @app.handler(orders, group="batch", effects="repeatable")
    async def batched(batch: list[Order]) -> None:
        record("batch", *(order.number for order in batch))

    @saga.start(orders, id=lambda order: str(order.number))
    def start(order: Order, context: SagaContext) -> Cancelled:
        record("saga", order.number)
        return Cancelled(number=order.number)

    @app.every("0 0 * * *", effects="repeatable")
    async def nightly() -> None:
        record("schedule", 0)

    app.include_router(router)
    app.include_saga(saga)
    async with run(app, start=datetime(2030, 1, 1, 23, 59, 59, tzinfo=UTC)) as stage:
        for number in range(3):
            await stage.publish(orders, Order(number=number))
        await stage.advance(minutes=4)

        is_down = False
        await stage.advance(seconds=17)

        assert done == {"router": [0, 1, 2], "batch": [0, 1, 2], "saga": [0, 1, 2], "schedule": [0]}


async def test_the_timeout_of_the_handler_itself_is_no_outage(tmp_path: Path) -> None:
    app = on_broker(MemoryBroker(), tmp_path)
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="repeatable", timeout=timedelta(seconds=1))
    async def hang(order: Order) -> None:
        await anyio.sleep_forever()

    async with working(app), app.dead_letters() as queue:
        await orders.publish(Order(number=0))
        await anyio.sleep(150)

        assert [record.attempts for record in await queue.list()] == [8]


async def test_a_worker_is_not_ready_during_an_outage_and_its_successor_keeps_the_order(tmp_path: Path) -> None:
    broker = MemoryBroker()
    old = Shop(on_broker(broker, tmp_path))
    new = Shop(on_broker(broker, tmp_path))

    async with working(old.app):
        for number in range(3):
            await old.orders.publish(Order(number=number))
        await anyio.sleep(150)
        for _ in range(20):
            await anyio.sleep(1)
            assert old.app.health().live
            assert not old.app.health().ready

    async with working(new.app):
        await anyio.sleep(150)
        new.error = None
        await eventually(lambda: len(new.done) == 3 and new.app.health().ready, seconds=20)

    assert new.done == [0, 1, 2]


@pytest.mark.full
async def test_messages_without_a_key_leave_the_read_ahead_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.consuming.overflow.MAX_IN_MEMORY", 5)
    monkeypatch.setattr("reliamq.logkit.partition.MAX_BUFFERED_MESSAGES", 10)
    shop = Shop(on_broker(MemoryBroker(), tmp_path), is_keyed=False)
    shop.fails = lambda order: order.number < 20

    async with working(shop.app):
        for number in range(21):
            await shop.orders.publish(Order(number=number))
        await anyio.sleep(200)
        assert shop.done == [20]

        shop.error = None
        await eventually(lambda: len(shop.done) == 21, seconds=60)


async def test_the_wait_needs_no_longer_deduplication_window(tmp_path: Path) -> None:
    horizon = Settings().worker.replay_horizon
    window = timedelta(days=3) + Backoff().longest() + horizon
    app = on_broker(MemoryBroker(), tmp_path, worker={"processed_window": window})
    orders = app.topic("orders", Order)
    done = []

    @app.handler(orders, group="billing", effects="lease")
    async def charge(order: Order) -> None:
        done.append(order.number)

    async with working(app):
        await orders.publish(Order(number=0))
        await eventually(lambda: done)


async def test_a_replayed_dead_letter_gets_a_new_hour(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.consuming.outage_retries.GRACE_SECONDS", 200)
    shop = Shop(on_broker(MemoryBroker(), tmp_path))

    async with working(shop.app), shop.app.dead_letters() as queue:
        await shop.orders.publish(Order(number=0))
        records = await eventually(queue.list, seconds=400)
        await queue.replay(records)
        await anyio.sleep(200)

        assert not await queue.list()
