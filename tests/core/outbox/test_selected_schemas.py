"""Transactions that select a schema in which a migration has created a copy of reliamq's tables."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import asyncpg
import psycopg
import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, make_url, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, sessionmaker

import reliamq
from reliamq import Topic, outbox
from reliamq.spi import Severity
from tests.support.databases import MYSQL, database_url
from tests.support.outbox import insert_now, running
from tests.support.services import Order, Service
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HOUR = timedelta(hours=1)
on_both_servers = pytest.mark.parametrize("url", ["psycopg", MYSQL], indirect=True)


@pytest.fixture
def url(request, tmp_path) -> str:
    return database_url(request, getattr(request, "param", "psycopg"), tmp_path)


@pytest.fixture
def engine(url) -> Engine:
    backend = make_url(url).get_backend_name()
    driver = "psycopg" if backend == "postgresql" else "pymysql"
    return create_engine(make_url(url).set(drivername=f"{backend}+{driver}"), poolclass=NullPool)


@pytest.fixture
async def schema(url, engine) -> AsyncIterator[str]:
    name = f"acme_{uuid.uuid4().hex}"
    migrate(engine, name)
    yield name
    if engine.dialect.name != "postgresql":
        await sql(url, f"DROP SCHEMA {name}")


@pytest.fixture
def service(url, tmp_path) -> Service:
    return Service(tmp_path, database=url, topic_options={"key": lambda _: "key", "groups": ["billing"]})


def migrate(engine: Engine, schema: str) -> None:
    with engine.execution_options(schema_translate_map={None: schema}).begin() as connection:
        connection.execute(text(f"CREATE SCHEMA {schema}"))
        reliamq.metadata.create_all(connection, checkfirst=False)


@contextmanager
def transaction_in(engine: Engine, schema: str, *, by_map: bool = False) -> Iterator[Session]:
    bind = engine.execution_options(schema_translate_map={None: schema}) if by_map else engine
    with Session(bind) as session, session.begin():
        if not by_map:
            command = "SET LOCAL search_path =" if engine.dialect.name == "postgresql" else "USE"
            session.execute(text(f"{command} {schema}"))
        yield session


async def ids_in(url: str, table: str = "reliamq_outbox") -> list[str]:
    return await sql(url, f"SELECT message_id FROM {table} ORDER BY position")


async def test_the_messages_of_a_session_with_a_search_path_are_delivered(service, engine, schema):
    maker = sessionmaker(engine)
    service.app.use_sessions(maker)

    @event.listens_for(maker, "after_begin")
    def select_schema(session, transaction, connection):
        connection.exec_driver_sql(f"SET LOCAL search_path = {schema}, public")

    @service.app.handler(service.orders, group="billing", effects="transaction")
    def bill(order: Order, session: Session) -> None:
        service.handled.append(order.number)
        if order.number == 2:
            outbox.add(session, service.orders, Order(number=3))

    async with service.app:
        for number in range(3):
            with maker.begin() as session:
                outbox.add(session, service.orders, Order(number=number))
        async with service.app.outbox_store() as store:
            assert (await store.status()).waiting == 3

        async with running(service.app.run_relay, service.app.run_worker):
            await eventually(lambda: service.handled == [0, 1, 2, 3])


@pytest.mark.full
@on_both_servers
@pytest.mark.parametrize("by_map", [False, True])
async def test_every_kind_of_message_is_redirected_without_an_application(service, url, engine, schema, by_map):
    await service.app.create_tables()
    orders = Topic("orders", Order, key=lambda _: "key")
    order = Order(number=1)

    with transaction_in(engine, schema, by_map=by_map) as session:
        outbox.add(session, orders, order, id="a", ignore_duplicate=True)
        session.flush()
        outbox.add(session, orders, order, id="b")
        outbox.add(session, orders, order, id="a", ignore_duplicate=True)
        outbox.add(session, orders, order, id="c")
        outbox.add(session, orders, order, id="d", delay=HOUR)
        outbox.add(session, orders, order, id="d", delay=HOUR, ignore_duplicate=True)
        outbox.add(session, orders, order, id="e", at=datetime.now(UTC) + HOUR)
        outbox.add(session, orders, order, id="f", delay=HOUR)
        assert outbox.cancel(session, orders, "f")
        batch = outbox.add_all(session, orders, [order] * 3)
    with pytest.raises(IntegrityError, match="'b' is already pending"), transaction_in(engine, schema) as session:
        outbox.add(session, orders, order, id="b")

    assert await ids_in(url) == ["a", "b", "c", *batch]
    assert await ids_in(url, "reliamq_outbox_later WHERE due_at - created_at BETWEEN 3000 AND 3601") == ["d", "e"]


@pytest.mark.full
@on_both_servers
async def test_messages_from_before_the_first_start_are_delivered(url, engine, schema, tmp_path):
    reliamq.metadata.create_all(engine)
    service = Service(tmp_path, database=url, handles=["billing"])
    for number in range(3):
        with transaction_in(engine, schema) as session:
            outbox.add(session, service.orders, Order(number=number))

    assert await ids_in(url, f"{schema}.reliamq_outbox") == []
    async with service.app, running(service.app.run_relay, service.app.run_worker):
        await eventually(lambda: sorted(service.handled) == [0, 1, 2])


@pytest.mark.full
async def test_an_unused_default_schema_takes_no_messages_beside_a_used_one(service, url, engine, schema, tmp_path):
    reliamq.metadata.create_all(engine)
    await Service(tmp_path, database=url, tables={"schema": "bolt"}).app.create_tables()
    with transaction_in(engine, schema) as session:
        outbox.add(session, service.orders, Order(number=1), id="a")

    assert await ids_in(url, f"{schema}.reliamq_outbox") == ["a"]


@pytest.mark.full
@on_both_servers
async def test_a_driver_connection_is_redirected(service, url, engine, schema):
    await service.app.create_tables()
    with transaction_in(engine, schema) as session:
        connection = session.connection().connection.driver_connection
        outbox.insert(connection, service.orders, Order(number=1), id="a")
        outbox.insert(connection, service.orders, Order(number=1), id="b", delay=HOUR)
        outbox.insert(connection, service.orders, Order(number=1), id="c", delay=HOUR)
        assert outbox.cancel_inserted(connection, service.orders, "c")

    assert (await ids_in(url), await ids_in(url, "reliamq_outbox_later")) == (["a"], ["b"])


@pytest.mark.full
async def test_transaction_blocks_are_redirected_from_a_schema_that_is_migrated_later(service, url, engine):
    async with service.app:
        await service.add([0])
        migrate(engine, "acme")

        async with service.app.transaction() as session:
            await session.execute(text("SET LOCAL search_path = acme"))
            outbox.add(session, service.orders, Order(number=1), id="a")
        async with service.app.transaction(asyncpg.Connection) as connection:
            await connection.execute("SET LOCAL search_path = acme")
            await outbox.insert_async(connection, service.orders, Order(number=1), id="b")
            await outbox.insert_async(connection, service.orders, Order(number=1), id="c", delay=HOUR)
            assert await outbox.cancel_inserted_async(connection, service.orders, "c")

    assert (await ids_in(url))[1:] == ["a", "b"]


@pytest.mark.full
async def test_a_redirected_message_locks_its_key(service, postgresql_url, engine, schema):
    await service.app.create_tables()
    with (
        transaction_in(engine, schema) as session,
        psycopg.connect(postgresql_url, options="-c lock_timeout=50") as other,
    ):
        outbox.add(session, service.orders, Order(number=1))
        insert_now(session)
        with pytest.raises(psycopg.errors.LockNotAvailable):
            outbox.insert(other, service.orders, Order(number=2))


@pytest.mark.full
@on_both_servers
async def test_a_schema_with_its_own_relay_keeps_its_messages(service, url, engine, schema, tmp_path):
    await service.relay([0])
    async with running(Service(tmp_path, database=url, tables={"schema": schema}).app.run_relay):
        await eventually(lambda: sql(url, f"SELECT bucket FROM {schema}.reliamq_outbox_lease"))

    with transaction_in(engine, schema) as session:
        outbox.add(session, Topic("orders", Order), Order(number=1), id="a")

    assert await ids_in(url, f"{schema}.reliamq_outbox") == ["a"]


@pytest.mark.full
async def test_beside_other_outboxes_only_one_that_has_a_relay_takes_messages(service, url, engine, schema, tmp_path):
    await Service(tmp_path, database=url, tables={"schema": "bolt"}).app.create_tables()
    await service.app.create_tables()
    with transaction_in(engine, schema) as session:
        outbox.add(session, service.orders, Order(number=1), id="a")

    await service.relay([0])
    with transaction_in(engine, schema) as session:
        outbox.add(session, service.orders, Order(number=1), id="b")

    assert (await ids_in(url, f"{schema}.reliamq_outbox"), await ids_in(url)) == (["a"], ["b"])


@pytest.mark.full
@on_both_servers
async def test_messages_that_are_already_in_a_copy_are_reported_and_can_be_moved(
    service, url, engine, schema, tmp_path
):
    in_copy = Service(tmp_path, database=url, tables={"schema": schema})
    with Session(engine) as session, session.begin():
        outbox.add(session, in_copy.orders, Order(number=1))
        outbox.add(session, in_copy.orders, Order(number=2), id="later", delay=HOUR)
    await service.start()

    (finding,) = await service.audit(f"{schema}.reliamq_")
    assert (finding.severity, finding.found) == (Severity.LOSES, "1 unsent message, 1 delayed message")

    with transaction_in(engine, schema) as session:
        assert outbox.cancel(session, service.orders, "later")
    if engine.dialect.name == "postgresql":
        guide = (Path(__file__).parents[3] / "docs/guides/tables.md").read_text()
        await sql(url, guide.split("```sql")[1].partition("```")[0].replace("acme", schema))
        assert len(await ids_in(url)) == 1
        assert not await service.audit(f"{schema}.reliamq_")


@pytest.mark.parametrize("url", [MYSQL], indirect=True)
async def test_the_search_for_copies_does_not_begin_a_snapshot_on_mysql(service, url, engine, monkeypatch):
    monkeypatch.setattr("reliamq.outbox.placement.SURVEY_SECONDS", 0)
    await service.app.create_tables()
    await sql(url, "CREATE TABLE item (id integer PRIMARY KEY)")
    with Session(engine) as session:
        outbox.add(session, service.orders, Order(number=1))
        session.commit()
        outbox.add(session, service.orders, Order(number=2))
        session.flush()
        await sql(url, "INSERT INTO item VALUES (1)")

        assert session.scalar(text("SELECT id FROM item")) == 1
