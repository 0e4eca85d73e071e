"""Services that share a database separate their tables with a prefix or a schema."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import anyio
import psycopg
import pytest
from sqlalchemy import event, inspect
from sqlalchemy.ext.asyncio import AsyncSession

import reliamq
from reliamq import ConfigurationError, FencingToken, Reliamq, Settings, Topic, outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.durability.audit import audit_database
from reliamq.durability.audit.database import TABLES
from reliamq.operations.declaration import find_missing_tables
from reliamq.outbox.target import configured_settings
from reliamq.outbox.wakeup import Wakeup, listening, register_wakeup
from reliamq.settings import OutboxSettings, TableSettings
from tests.support.databases import MYSQL, database_url
from tests.support.outbox import insert_now, running
from tests.support.tenants import Order, sql
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HOUR = timedelta(hours=1)


class Shop:
    """An application with a transactional and a leased handler. All shops use the same topic and group names."""

    def __init__(self, url: str, tables: TableSettings) -> None:
        keep = OutboxSettings(keep=HOUR)
        self.app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, tables=tables, outbox=keep))
        self.orders = self.app.topic("orders", Order, key=lambda order: order.account)
        self.handled: list[int] = []

        @self.app.handler(self.orders, group="books", effects="transaction")
        async def book(order: Order, session: AsyncSession) -> None:
            self.handled.append(order.number)

        @self.app.handler(self.orders, group="mail", effects="lease")
        async def mail(order: Order, token: FencingToken) -> None:
            self.handled.append(order.number)

    async def counts(self) -> tuple[int, int]:
        """Return the numbers of pending and of retained rows."""
        async with self.app.outbox_store() as store:
            status = await store.status()
        return status.waiting, status.kept


@pytest.fixture(params=["psycopg", *full("sqlite", "asyncpg"), MYSQL])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, request.param, tmp_path)


@pytest.fixture
async def quoted_tables(url: str) -> AsyncIterator[TableSettings]:
    """Names that need quotes: the table `lock`, and a schema with upper case and a hyphen."""
    schema = None if url.startswith("sqlite") else f"Order-{uuid.uuid4().hex}"
    yield TableSettings(prefix="", schema=schema)
    if url.startswith(("mysql", "mariadb")):
        await sql(url, f"DROP DATABASE IF EXISTS `{schema}`")


@pytest.mark.full
async def test_the_tables_of_a_missing_schema_are_reported_as_missing(url: str, quoted_tables: TableSettings) -> None:
    missing = await find_missing_tables(Shop(url, quoted_tables).app)

    assert "outbox" in {resource.name.rpartition(".")[2] for resource in missing}


@pytest.mark.full
async def test_two_services_in_one_database_touch_none_of_each_others_rows(
    url: str, quoted_tables: TableSettings
) -> None:
    first = Shop(url, TableSettings(prefix="x" * 31 + "_"))
    second = Shop(url, quoted_tables)
    async with first.app, second.app, open_engine(url) as engine:
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, first.orders, Order(number=1), id="same")
            outbox.add(session, second.orders, Order(number=2), id="same")
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, second.orders, Order(number=3))
        async with running(first.app.run_relay, first.app.run_worker):
            await eventually(lambda: len(first.handled) == 2)
        assert (await first.counts(), await second.counts()) == ((0, 1), (2, 0))
        async with running(second.app.run_relay, second.app.run_worker):
            await eventually(lambda: len(second.handled) == 4)
        async with second.app.outbox_store() as store:
            assert await store.replay(since=HOUR) == 2
        async with first.app.lock("nightly"), second.app.lock("nightly", wait=timedelta(0)):
            assert (await first.counts(), await second.counts()) == ((0, 1), (2, 0))
        async with engine.connect() as connection:
            names = await connection.run_sync(lambda sync_connection: inspect(sync_connection).get_table_names())
        found = await audit_database(engine, tables=quoted_tables)

    assert (first.handled, sorted(second.handled)) == ([1, 1], [2, 2, 3, 3])
    assert not [name for name in names if "reliamq" in name]
    assert not [finding for finding in found if "tables" in finding.setting]


@pytest.mark.full
async def test_driver_connections_add_to_the_outbox_of_the_topics_application(postgresql_url: str) -> None:
    shop = Shop(postgresql_url, TableSettings(prefix="shop_", schema="user"))
    await shop.app.create_tables()
    async with await psycopg.AsyncConnection.connect(postgresql_url) as connection:
        await outbox.insert_async(connection, shop.orders, Order(number=1))
    with closing(psycopg.connect(postgresql_url)) as sync_connection, sync_connection.transaction():
        outbox.insert(sync_connection, shop.orders, Order(number=2))

    assert await sql(postgresql_url, 'SELECT count(*) FROM "user".shop_outbox') == [2]


@pytest.mark.full
@pytest.mark.parametrize("messages", [1, 2])
async def test_a_key_lock_blocks_only_its_own_outbox(postgresql_url: str, messages: int) -> None:
    first, second = (Shop(postgresql_url, TableSettings(schema=name)) for name in ("first", "second"))
    async with first.app, second.app, open_engine(postgresql_url) as engine, AsyncSession(engine) as session:
        outbox.add_all(session, first.orders, [Order(number=number) for number in range(messages)])
        await session.run_sync(insert_now)
        with closing(psycopg.connect(postgresql_url, options="-c lock_timeout=50")) as other:
            outbox.insert(other, second.orders, Order(number=1))
            with pytest.raises(psycopg.errors.LockNotAvailable):
                outbox.insert(other, first.orders, Order(number=1))


async def test_a_commit_wakes_the_relays_of_its_own_outbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"sqlite:///{tmp_path}/app.db"
    notified = list[Wakeup]()
    shop = Shop(url, TableSettings(prefix="shop_"))
    monkeypatch.setattr(Wakeup, "notify", lambda wakeup: notified.append(wakeup))
    async with shop.app, open_engine(url) as engine, AsyncSession(engine) as session:
        with register_wakeup(TableSettings(prefix="shop_")) as own, register_wakeup(TableSettings()):
            outbox.add(session, shop.orders, Order(number=1))
            await session.commit()

    assert notified == [own]


@pytest.mark.full
async def test_each_outbox_has_a_trigger_and_a_channel_of_its_own(postgresql_url: str) -> None:
    outboxes = [TableSettings(schema="A" * 63), TableSettings(schema="b"), TableSettings(prefix="shop_")]
    with open_sync_engine(postgresql_url) as engine:
        for tables in outboxes:
            outbox.create_tables(engine, tables=tables)
            outbox.create_notify_trigger(engine, tables=tables)
        bodies = await sql(postgresql_url, "SELECT DISTINCT prosrc FROM pg_proc WHERE proname LIKE '%outbox_notify'")
        outbox.drop_notify_trigger(engine, tables=outboxes[1])
    with anyio.fail_after(TIMEOUT_SECONDS), register_wakeup(outboxes[0]) as wakeup:
        async with listening(postgresql_url, outboxes[0]):
            await wakeup.wait()  # the listener has connected
            await sql(postgresql_url, f'INSERT INTO "{"A" * 63}".reliamq_outbox SELECT * FROM b.reliamq_outbox')
            await wakeup.wait()

    assert len(bodies) == 3


@pytest.mark.full
async def test_the_audit_checks_only_the_tables_of_the_application(postgresql_url: str) -> None:
    own = TableSettings(prefix="shop_", schema="a")
    other = TableSettings(prefix="shop_", schema="b")
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine, tables=own)
        await sql(postgresql_url, "ALTER TABLE a.shop_outbox SET UNLOGGED")
        found = [await audit_database(engine, tables=tables) for tables in (own, other)]

    assert [[finding.found for finding in findings if finding.setting == "unlogged tables"] for findings in found] == [
        ["shop_outbox"],
        [],
    ]
    assert {f"reliamq_{name}" for name in TABLES} == set(reliamq.metadata.tables)


def test_the_metadata_for_a_migration_has_the_prefix_in_every_name() -> None:
    tables = reliamq.metadata_for(TableSettings(prefix="shop_", schema="sales")).sorted_tables
    indexes = [str(index.name) for table in tables for index in table.indexes]

    assert {table.fullname for table in tables} == {f"sales.shop_{name}" for name in TABLES}
    assert len(indexes) == 18
    assert all(name.startswith("shop_") for name in indexes)
    assert "reliamq_outbox_waiting" in {index.name for index in reliamq.metadata.tables["reliamq_outbox"].indexes}


@pytest.fixture
def configured(monkeypatch: pytest.MonkeyPatch) -> Iterator[TableSettings]:
    monkeypatch.setenv("RELIAMQ_TABLES__PREFIX", "shop_")
    configured_settings.cache_clear()
    yield TableSettings(prefix="shop_")
    configured_settings.cache_clear()


async def test_a_topic_without_an_application_follows_the_configured_settings(
    tmp_path: Path, configured: TableSettings
) -> None:
    statements: list[str] = []
    async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine:
        await outbox.create_tables_async(engine, tables=configured)
        event.listen(engine.sync_engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, Topic("orders", Order), Order(number=1))

    assert statements[-1].startswith("INSERT INTO shop_outbox ")


@pytest.mark.parametrize(
    ("name", "value"),
    [*(("prefix", value) for value in ("Shop_", "1_", "a b", "a" * 33, "sqlite_", "a\n"))]
    + [("schema", value) for value in ("a.b", "a'b", 'a"b', "a" * 64)],
)
def test_an_invalid_prefix_or_schema_name_is_refused(name: str, value: str) -> None:
    with pytest.raises(ConfigurationError, match=f"setting 'tables.{name}' in code must be"):
        Settings(tables={name: value})  # type: ignore[arg-type]


def test_a_schema_on_sqlite_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="SQLite has no schemas"):
        Settings(database="sqlite:///app.db", tables=TableSettings(schema="shop"))
