"""Handlers that take a native connection have the features of handlers that take a session."""

from __future__ import annotations

import uuid
from typing import Any

import anyio
import asyncpg
import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Batch, ConfigurationError, Reliamq, Tenant
from reliamq.settings import Settings
from reliamq.spi import HandlerSignatureError
from reliamq.testing import Stage, crash_matrix, run
from tests.support.waiting import eventually

from .conftest import (
    CLASSES,
    Order,
    add,
    column,
    effects,
    handler_for,
    maybe_await,
    metadata,
    other_classes_in_full,
    processed,
    value_of,
    write,
)

pytestmark = pytest.mark.anyio


def new_app(**options: Any) -> tuple[Reliamq, Any]:
    app = Reliamq(Settings(broker="memory://", database="postgresql://unused.invalid/shop"), **options)
    return app, app.topic("orders", Order)


async def record(order: Order, connection: Any) -> None:
    await write(connection, order.name)


async def test_an_effect_and_its_messages_commit_once_or_not_at_all(kind: str, postgresql_url: str) -> None:
    """I1 I2 O1"""
    app, orders = new_app()
    invoices = app.topic("invoices", Order, key=lambda order: order.name)

    async def bill(order: Order, connection: Any) -> None:
        assert isinstance(connection, CLASSES[kind])
        assert await value_of(connection, "SHOW idle_in_transaction_session_timeout") != "0"
        await write(connection, order.name)
        await add(connection, invoices, order)
        if order.name == "bad":
            raise ValueError

    async def with_session(order: Order, session: AsyncSession) -> None:
        pass

    app.handler(orders, group="billing", effects="transaction", retry=Backoff(attempts=1))(handler_for(kind, bill))
    app.handler(invoices, group="mail", effects="transaction")(with_session)

    async with run(app, metadata=metadata, database=postgresql_url, deliver_twice=True) as stage:
        await stage.publish(orders, Order(name="good"), id="it's \\ 100% é")
        await stage.publish(orders, Order(name="bad"))
        await stage.settled()

        assert effects(app.settings.database) == ["good"]
        assert "it's \\ 100% é" in processed(app.settings.database)
        assert stage.published(invoices) == [Order(name="good")]
        assert len(stage.dead_letters) == 1


@other_classes_in_full
async def test_a_batch_shares_one_transaction(kind: str, postgresql_url: str) -> None:
    app, orders = new_app()
    sizes = []

    async def record_all(batch: list[Order], connection: Any) -> None:
        sizes.append(len(batch))
        for order in batch:
            await record(order, connection)

    app.handler(orders, group="billing", effects="transaction")(handler_for(kind, record_all, list[Order]))

    async with run(app, metadata=metadata, database=postgresql_url) as stage:
        for name in "abc":
            await stage.publish(orders, Order(name=name), id=name)
        await stage.settled()

        assert effects(app.settings.database) == processed(app.settings.database) == list("abc")
        assert sizes == [3]


async def test_a_duplicate_in_a_batch_does_not_fail_the_other_messages(kind, postgresql_url, caplog):
    app, orders = new_app()

    async def record_all(batch, connection):
        for order in batch:
            await record(order, connection)

    app.handler(orders, group="billing", effects="transaction")(handler_for(kind, record_all, list[Order]))

    async with run(app, metadata=metadata, database=postgresql_url) as stage:
        await stage.publish(orders, Order(name="b"), id="first")
        await stage.settled()
        # Publishing one id twice would not do, because the embedded broker drops the second copy
        column(app.settings.database, "UPDATE reliamq_processed SET message_id = 'b', fingerprint = NULL")

        for name in "abc":
            await stage.publish(orders, Order(name=name), id=name)
        await stage.settled()

        assert "a batch of 3 messages failed" in caplog.text
        assert effects(app.settings.database) == processed(app.settings.database) == list("abc")


@other_classes_in_full
async def test_each_tenant_has_its_own_schema_and_types(kind: str, postgresql_url: str) -> None:
    app, orders = new_app(tenants=lambda: [Tenant("a", schema="a"), Tenant("b", schema="b")])
    invoices = app.topic("invoices", Order)
    schemas = {}

    async def bill(order: Order, connection: Any) -> None:
        schemas[order.name] = await value_of(connection, "SELECT current_schema()")
        await maybe_await(connection.execute("CREATE TYPE mood AS ENUM ('fine')"))
        for _ in range(7):  # psycopg prepares a statement after five uses
            assert await value_of(connection, "SELECT 'fine'::mood") == "fine"
        await record(order, connection)
        await add(connection, invoices, order)

    app.handler(orders, group="billing", effects="transaction")(handler_for(kind, bill))

    async with run(app, metadata=metadata, database=postgresql_url, deliver_twice=True) as stage:
        for name in "ab":
            await stage.publish(orders, Order(name=name), tenant=name)
            await stage.settled()

        assert stage.retried == []
        assert stage.published(invoices) == [Order(name="a"), Order(name="b")]
        for name, schema in schemas.items():
            assert column(app.settings.database, f'SELECT name FROM "{schema}".effect') == [name]
            assert column(app.settings.database, f'SELECT count(*) FROM "{schema}".reliamq_processed') == [1]


@pytest.mark.parametrize(
    "kind",
    ["asyncpg.Connection", "psycopg.Connection", pytest.param("psycopg.AsyncConnection", marks=pytest.mark.soak)],
)
@pytest.mark.full
async def test_the_crash_matrix_crashes_between_statements(kind: str, postgresql_url: str) -> None:
    """I2"""
    app, orders = new_app()

    async def async_handler(order: Order, connection: Any) -> None:
        await connection.execute("INSERT INTO effect VALUES ('first')")
        await connection.execute("INSERT INTO effect VALUES ('second')")

    def sync_handler(order: Order, connection: Any) -> None:
        connection.execute("INSERT INTO effect VALUES ('first')")
        connection.execute("INSERT INTO effect VALUES ('second')")

    async def scenario(stage: Stage) -> None:
        await stage.publish(orders, Order(name="a"))
        await stage.settled()
        assert effects(app.settings.database) == ["first", "second"]

    handler = sync_handler if kind == "psycopg.Connection" else async_handler
    handler.__annotations__ = {"order": Order, "connection": CLASSES[kind]}
    app.handler(orders, group="billing", effects="transaction")(handler)

    assert len(await crash_matrix(app, scenario, metadata=metadata, database=postgresql_url)) >= 3


async def test_a_schedule_that_takes_a_connection_runs_in_a_transaction(postgresql_url: str) -> None:
    app, _ = new_app()

    @app.every("0 * * * *")
    async def tick(connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> None:
        await write(connection, "tick")

    async with run(app, metadata=metadata, database=postgresql_url) as stage:
        await stage.advance(hours=1)
        assert effects(app.settings.database) == ["tick"]


@pytest.mark.parametrize("kind", ["asyncpg.Connection", "psycopg.Connection"])
async def test_calls_for_single_messages_share_a_commit(kind: str, postgresql_url: str) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=postgresql_url, durability="development"))
    orders = app.topic("orders", Order)
    app.handler(orders, group="billing", effects="transaction", batch=Batch())(handler_for(kind, record))
    column(postgresql_url, "CREATE TABLE effect (name text)")
    stop = anyio.Event()

    async with app, anyio.create_task_group() as tasks:
        for name in "abc":
            await orders.publish(Order(name=name), id=name)
        tasks.start_soon(app.run_worker, stop)
        await eventually(lambda: len(effects(postgresql_url)) >= 3)
        stop.set()

    assert effects(postgresql_url) == processed(postgresql_url) == list("abc")
    assert column(postgresql_url, "SELECT count(DISTINCT xmin::text) FROM effect") == [1]


async def test_sqlite_is_refused(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RELIAMQ_TEST_DATABASE", raising=False)
    app, orders = new_app()
    app.handler(orders, group="billing", effects="transaction", batch=Batch())(handler_for(kind, record))

    with pytest.raises(ConfigurationError, match=f"takes {kind}, needs PostgreSQL.*RELIAMQ_TEST_DATABASE"):
        async with run(app):
            pass


def test_wrong_signatures_are_refused() -> None:
    app, orders = new_app()

    def plain(order: Order, connection: asyncpg.Connection) -> None: ...
    async def blocking(order: Order, connection: psycopg.Connection) -> None: ...
    async def both(order: Order, connection: asyncpg.Connection, session: AsyncSession) -> None: ...

    for handler, problem in ((plain, "take a psycopg.Connection"), (blocking, "AsyncConnection"), (both, "second")):
        with pytest.raises(HandlerSignatureError, match=problem):
            app.handler(orders, group="billing", effects="transaction")(handler)
    with pytest.raises(HandlerSignatureError, match='only effects="transaction" has'):
        app.handler(orders, group="billing", effects="lease")(handler_for("asyncpg.Connection", record))


@pytest.mark.parametrize("mode", ["repeatable", "transaction"])
async def test_a_provided_connection_is_still_injected(mode: Any, caplog: pytest.LogCaptureFixture) -> None:
    app, orders = new_app()
    own = object.__new__(psycopg.Connection)
    received = []
    app.provide(psycopg.Connection, own)

    @app.handler(orders, group="billing", effects=mode)
    def handler(order: Order, connection: psycopg.Connection) -> None:
        received.append(connection is own)

    async with run(app) as stage:
        await stage.publish(orders, Order(name="a"))
        await stage.settled()
    assert received == [True]
    assert ("outside the handler's transaction" in caplog.text) == (mode == "transaction")
