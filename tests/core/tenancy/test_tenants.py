"""One relay and one worker serve a list of tenants, each with a schema or a database of its own."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from contextlib import closing, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import psycopg
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, ConfigurationError, Delivery, InvalidMessage, Reliamq, Settings, Tenant, TooLarge, outbox
from reliamq.database import open_engine
from reliamq.settings import OutboxSettings
from reliamq.spi import OutboxStatus, StoreUnavailable
from reliamq.telemetry.registry import metrics_registry
from reliamq.tenancy.listing import list_tenants
from reliamq.topics.tenant import of_tenant
from tests.core.topics.support import dead_letters_of
from tests.support.databases import MYSQL, database_url
from tests.support.outbox import insert_now, running
from tests.support.statements import observing
from tests.support.tenants import Order, sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
ONCE = Backoff(attempts=1)
BOOK = text("INSERT INTO bookings VALUES (:number)")
BOOKINGS = "CREATE TABLE bookings (number integer)"


@pytest.fixture(autouse=True)
def _short_tenant_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.tenancy.directory.REFRESH_INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr("reliamq.tenancy.guards.OUTAGE_PAUSE", timedelta(seconds=0.1))
    monkeypatch.setattr("reliamq.tenancy.context.LIST_PAUSE", timedelta(seconds=0.1))


class Hotel:
    """An application that books each order, adds a receipt to the outbox for it, and mails the receipt."""

    def __init__(self, url: str | None, *tenants: Tenant, **settings: Any) -> None:
        self.url = url
        self.tenants = list(tenants)
        self.can_list_tenants = True
        settings.setdefault("broker", f"memory://{uuid.uuid4().hex}")
        self.app = app = Reliamq(Settings(database=url, **settings), tenants=self.list_tenants)
        self.orders = app.topic("orders", Order, key=lambda order: order.account)
        self.receipts = app.topic("receipts", Order, key=lambda order: order.account)
        self.mailed: list[tuple[str, int]] = []

        @app.handler(self.orders, group="books", effects="transaction", retry=ONCE)
        async def book(order: Order, session: AsyncSession) -> None:
            await session.execute(BOOK, {"number": order.number})
            outbox.add(session, self.receipts, order, id=f"receipt-{order.number}")

        @app.handler(self.receipts, group="mail", effects="lease" if url else "repeatable")
        def mail(order: Order, tenant: Tenant) -> None:
            self.mailed.append((tenant.name, order.number))

    async def list_tenants(self) -> Sequence[Tenant]:
        if not self.can_list_tenants:
            raise OSError("cannot reach postgresql://me:secret@catalog/tenants")
        return self.tenants

    async def place(self, tenant: Tenant, *numbers: int) -> None:
        """Add orders to a tenant's outbox. All tenants use the same ids and the same key."""
        async with open_engine(tenant.database or self.url or "") as engine:
            options: dict[str, Any] = {"schema_translate_map": {None: tenant.schema}} if tenant.schema else {}
            async with AsyncSession(engine.execution_options(**options)) as session, session.begin():
                for number in numbers:
                    outbox.add(session, self.orders, Order(number=number), id=f"order-{number}")

    async def column(self, tenant: Tenant, name: str, table: str) -> list[Any]:
        schema = f'"{tenant.schema}".' if tenant.schema else ""
        return await sql(tenant.database or self.url or "", f"SELECT {name} FROM {schema}{table}")

    def serving(self) -> Any:
        return running(self.app.run_relay, self.app.run_worker)


async def in_schemas(url: str, names: Iterable[str]) -> list[Tenant]:
    tenants = [Tenant(name, schema=f"Of-{name}") for name in names]
    steps = ('CREATE SCHEMA "{}"', 'SET LOCAL search_path = "{}"', BOOKINGS)
    await sql(url, *[step.format(tenant.schema) for tenant in tenants for step in steps])
    return tenants


async def in_file(folder: Path, name: str) -> Tenant:
    await sql(url := f"sqlite:///{folder}/{name}.db", BOOKINGS)
    return Tenant(name, database=url)


@pytest.mark.parametrize(
    ("driver", "count"),
    [("psycopg", 2), *(pytest.param(driver, 20, marks=pytest.mark.soak) for driver in ("psycopg", "asyncpg"))],
)
async def test_many_schemas_are_served_by_one_relay_and_one_is_added_while_it_runs(
    driver: str, count: int, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = database_url(request, driver, tmp_path)
    *first, late = tenants = await in_schemas(url, [*(f"t{number}" for number in range(count)), "late"])
    hotel = Hotel(url, *first, outbox=OutboxSettings(keep=timedelta(hours=1)))
    async with hotel.app, hotel.serving():
        for number, tenant in enumerate(first):
            await hotel.place(tenant, 0, number + 1)
        await eventually(lambda: len(hotel.mailed) == 2 * count)
        hotel.tenants.append(late)

        async def has_tables() -> bool:
            return bool(await sql(url, "SELECT 1 FROM pg_tables WHERE schemaname = 'Of-late' AND tablename ~ 'box$'"))

        await eventually(has_tables)
        await hotel.place(late, 0, count + 1)
        await eventually(lambda: len(hotel.mailed) == 2 * count + 2)

    for number, tenant in enumerate(tenants):
        assert await hotel.column(tenant, "number", "bookings") == [0, number + 1]
        assert [mailed for name, mailed in hotel.mailed if name == tenant.name] == [0, number + 1]
    processed = await hotel.column(late, "message_id", "reliamq_processed")
    assert sorted(processed) == ["late/order-0", f"late/order-{count + 1}"]
    async with hotel.app.outbox_store(tenant="late") as store:
        assert sum(topic.rows for topic in (await store.kept(since=timedelta(hours=1))).topics) == 4


@pytest.mark.full
@pytest.mark.parametrize("driver", ["sqlite", MYSQL])
async def test_tenants_with_databases_of_their_own_may_use_the_same_ids(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    await sql(url := database_url(request, driver, tmp_path), BOOKINGS)
    tenants = [Tenant("acme", database=url), await in_file(tmp_path, "bolt")]
    hotel = Hotel(None, *tenants, broker=f"embedded:///{tmp_path}/broker.db")  # which stores an id only once
    async with hotel.app, hotel.serving():
        for tenant in tenants:
            await hotel.place(tenant, 1)
        await eventually(lambda: len(hotel.mailed) == 2)

    assert [await hotel.column(tenant, "number", "bookings") for tenant in tenants] == [[1], [1]]


@pytest.mark.full
async def test_a_synchronous_handler_runs_in_the_schema_of_the_outbox_and_not_of_a_header(postgresql_url: str) -> None:
    acme, bolt = await in_schemas(postgresql_url, ["acme", "bolt"])
    hotel = Hotel(postgresql_url, acme, bolt)
    seen = list[Delivery]()
    refunds = hotel.app.topic("refunds", Order, key=lambda order: order.account)

    @hotel.app.handler(refunds, group="books", effects="transaction")
    def refund(order: Order, session: Session, delivery: Delivery) -> None:
        session.execute(BOOK, {"number": -order.number})
        outbox.add(session, hotel.receipts, order)
        seen.append(delivery)

    async with hotel.app, hotel.serving():
        with closing(psycopg.connect(postgresql_url, options='-c search_path="Of-acme"')) as plain, plain.transaction():
            outbox.insert(plain, refunds, Order(number=1), id="x" * 200, headers={"tenant": "bolt"})
        await eventually(lambda: hotel.mailed == [("acme", 1)])

    assert [await hotel.column(tenant, "number", "bookings") for tenant in (acme, bolt)] == [[-1], []]
    assert (seen[0].message.key, seen[0].message.headers["tenant"]) == (b"acme/a", "acme")


@pytest.mark.full
async def test_a_key_lock_is_per_tenant_with_a_schema_map_or_a_search_path(postgresql_url: str) -> None:
    hotel = Hotel(postgresql_url, *await in_schemas(postgresql_url, ["acme", "bolt"]))
    async with hotel.app, open_engine(postgresql_url) as engine:
        acme_engine = engine.execution_options(schema_translate_map={None: "Of-acme"})
        async with AsyncSession(acme_engine) as session:
            outbox.add(session, hotel.orders, Order(number=1))
            await session.run_sync(insert_now)
            for name, outcome in (("bolt", nullcontext()), ("acme", pytest.raises(psycopg.errors.LockNotAvailable))):
                options = f'-c lock_timeout=50 -c search_path="Of-{name}"'
                with closing(psycopg.connect(postgresql_url, options=options)) as other, outcome:
                    outbox.insert(other, hotel.orders, Order(number=2))


@pytest.mark.full
async def test_a_session_without_a_tenant_cannot_add_a_message(tmp_path: Path) -> None:
    hotel = Hotel(f"sqlite:///{tmp_path}/main.db", await in_file(tmp_path, "acme"))
    async with hotel.app:
        with pytest.raises(DBAPIError, match="no such table: reliamq_outbox"):
            await hotel.place(Tenant("unlisted"), 1)


@pytest.mark.full
async def test_an_outbox_that_belongs_to_no_tenant_is_refused(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/main.db"
    await Reliamq(Settings(database=url)).create_tables()
    with pytest.raises(ConfigurationError, match="table reliamq_outbox belongs to no tenant"):
        await Hotel(url).app.create_tables()
    await Hotel(url, Tenant("main")).app.create_tables()


@pytest.mark.full
async def test_an_unavailable_tenant_blocks_no_other_and_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics_registry, "enabled", True)
    acme = await in_file(tmp_path, "acme")
    unavailable = Tenant("bolt", database=f"sqlite:///{tmp_path}/later/bolt.db")
    hotel = Hotel(f"sqlite:///{tmp_path}/main.db", unavailable, acme)

    def gauges() -> set[object]:
        return {
            (labels, value)
            for (name, labels), (value, *_) in metrics_registry.read().items()
            if name.endswith("outbox.up")
        }

    async with hotel.app, hotel.serving():
        for number in range(40):  # more than there are handler tasks
            await hotel.orders.publish(Order(account=str(number % 20), number=number), tenant="bolt")
        await hotel.place(acme, 1)
        await eventually(lambda: hotel.mailed == [("acme", 1)] and hotel.app.health().ready)
        await eventually(lambda: gauges() == {((("reliamq.tenant", "acme"),), 1), ((("reliamq.tenant", "bolt"),), 0)})
        status = (await hotel.app.status()).tenants or {}
        with pytest.raises(StoreUnavailable, match=r"all tenants except: tenant 'bolt' .*there is no folder"):
            await hotel.app.create_tables()
        (tmp_path / "ready").mkdir()
        await in_file(tmp_path / "ready", "bolt")
        (tmp_path / "ready").rename(tmp_path / "later")
        await eventually(lambda: len(hotel.mailed) == 41)

    assert [type(result) for result in status.values()] == [OutboxStatus, ConfigurationError]
    assert sorted(await hotel.column(unavailable, "number", "bookings")) == list(range(40))


@pytest.mark.full
async def test_a_dropped_schema_blocks_no_other_and_a_relay_without_a_working_tenant_is_not_ready(
    postgresql_url: str,
) -> None:
    acme, bolt = await in_schemas(postgresql_url, ["acme", "bolt"])
    hotel = Hotel(postgresql_url, acme, bolt)
    async with hotel.app, hotel.serving():
        await eventually(lambda: hotel.app.health().ready)
        await sql(postgresql_url, 'ALTER SCHEMA "Of-bolt" RENAME TO gone')
        await hotel.place(acme, 1)
        await eventually(lambda: hotel.mailed == [("acme", 1)])
        hotel.tenants.remove(acme)
        await eventually(lambda: any("it serves no tenant" in reason for reason in hotel.app.health().not_ready))


@pytest.mark.full
async def test_the_outbox_of_a_removed_tenant_is_left_unchanged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "reliamq.tenants")
    acme, bolt = [await in_file(tmp_path, name) for name in ("acme", "bolt")]
    hotel = Hotel(None, acme, bolt)
    async with hotel.app, hotel.serving():
        await eventually(lambda: hotel.app.health().ready)
        hotel.tenants.remove(bolt)
        await eventually(lambda: "tenant 'bolt' was removed or changed" in caplog.text)
        await hotel.place(acme, 1)
        await eventually(lambda: hotel.mailed)
        await hotel.place(bolt, 1)
        await hotel.place(acme, 2)
        await eventually(lambda: len(hotel.mailed) == 2)
        assert await hotel.column(bolt, "message_id", "reliamq_outbox") == ["order-1"]
        hotel.tenants.append(bolt)
        await eventually(lambda: ("bolt", 1) in hotel.mailed)


async def test_messages_of_unknown_tenants_become_dead_letters_that_can_be_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.tenancy.directory.REFRESH_INTERVAL_SECONDS", 3600)
    acme = await in_file(tmp_path, "acme")
    hotel = Hotel(None)
    async with hotel.app, running(hotel.app.run_worker):
        for tenant in ("bolt", "cleo", None):
            await hotel.orders.publish(Order(number=1), id="same", tenant=tenant)
        dead = {record.message.id: record for record in await dead_letters_of(hotel.app, 3)}
        hotel.tenants += [acme, bolt := await in_file(tmp_path, "bolt")]
        await hotel.orders.publish(Order(number=2), headers={"tenant": "acme"})  # this refreshes the list

        async def is_booked(tenant: Tenant) -> bool:
            return bool(await hotel.column(tenant, "number", "bookings"))

        await eventually(lambda: is_booked(acme))
        async with hotel.app.dead_letters() as queue:
            await queue.replay([dead["bolt/same"]])
        await eventually(lambda: is_booked(bolt))

    assert len(dead) == 3
    assert "there is no tenant 'cleo'" in dead["cleo/same"].reason
    assert "the message names no tenant" in dead["same"].reason


@pytest.mark.full
async def test_while_listing_fails_known_tenants_continue_and_unknown_tenants_wait(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    acme, bolt = [await in_file(tmp_path, name) for name in ("acme", "bolt")]
    hotel = Hotel(None, acme)
    async with hotel.app, hotel.serving():
        await hotel.place(acme, 1)
        await eventually(lambda: hotel.mailed)
        hotel.can_list_tenants = False
        await eventually(lambda: caplog.text.count("keeping the previous list") >= 4)
        await hotel.orders.publish(Order(number=1), tenant="bolt")
        await hotel.place(acme, 2)
        await eventually(lambda: len(hotel.mailed) == 2)
        hotel.tenants = [acme, bolt]
        hotel.can_list_tenants = True
        await eventually(lambda: ("bolt", 1) in hotel.mailed)

    assert "secret" not in caplog.text


@pytest.mark.full
async def test_old_processed_ids_and_kept_rows_of_every_tenant_are_removed(
    postgresql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.app.cleaning.CHUNK", 2)
    tenants = await in_schemas(postgresql_url, ["acme", "bolt"])
    hotel = Hotel(postgresql_url, *tenants, outbox=OutboxSettings(keep=timedelta(hours=1)))
    await hotel.app.create_tables()
    for tenant, old in zip(tenants, (1, 7), strict=True):
        await sql(
            postgresql_url,
            f'SET LOCAL search_path = "{tenant.schema}"',
            f"INSERT INTO reliamq_processed SELECT 't', 'g', 'T', n, n FROM generate_series(1, {old}) n",
            "INSERT INTO reliamq_processed VALUES ('t', 'g', 'T', 'new', extract(epoch FROM now()) + 86400)",
            "INSERT INTO reliamq_outbox_sent (position, message_id, sent_at, bucket, topic, type, source, time, "
            "content_type, body) VALUES (1, 'old', 0, 0, '', '', '', '', '', '')",
        )

    async def are_clean() -> bool:
        tables = ("reliamq_processed", "reliamq_outbox_sent")
        return [await hotel.column(tenant, "message_id", table) for tenant in tenants for table in tables] == [
            ["new"],
            [],
        ] * 2

    async with hotel.app, hotel.serving():
        await eventually(are_clean)


@pytest.mark.full
async def test_a_new_row_is_found_before_the_next_poll_of_its_tenant(
    postgresql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The relay of the tenant sleeps for an hour, so only the query for all schemas can wake it."""
    monkeypatch.setattr("reliamq.tenancy.tenant_relay.TenantRelay._idle_seconds", lambda relay: 3600)
    hotel = Hotel(postgresql_url, *await in_schemas(postgresql_url, ["acme", "bolt"]))
    row = (
        "'1', 0, 0, 0, 0, 'receipts', 'Order', 's', '2026-01-01T00:00:00+00:00', 'application/json', '{\"number\": 1}'"
    )
    columns = "message_id, attempts, available_at, created_at, bucket, topic, type, source, time, content_type, body"

    async def is_mailed_after_sequence_change() -> bool:
        # The relay may have seen the previous change before the commit
        await sql(postgresql_url, """SELECT nextval('"Of-bolt".reliamq_outbox_position_seq')""")
        return bool(hotel.mailed)

    async with hotel.app, hotel.serving():
        await eventually(lambda: hotel.app.health().ready)
        await sql(postgresql_url, f'INSERT INTO "Of-bolt".reliamq_outbox ({columns}) VALUES ({row})')
        await eventually(is_mailed_after_sequence_change)

    assert hotel.mailed == [("bolt", 1)]


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [20, 200])
async def test_idle_schemas_share_one_pool_and_are_read_as_rarely_as_one_outbox(
    postgresql_url: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.tenancy.directory.REFRESH_INTERVAL_SECONDS", 5.0)
    tenants = await in_schemas(postgresql_url, [f"t{number}" for number in range(count)])
    hotel = Hotel(postgresql_url, *tenants)
    statements = list[str]()

    async with hotel.app, running(hotel.app.run_relay):
        await anyio.sleep(count / 8)
        began = anyio.current_time()
        with observing(Engine, lambda statement, _: statements.append(statement)):
            await anyio.sleep(10)
        seconds = anyio.current_time() - began
        (connections,) = await sql(
            postgresql_url, "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
        )

    assert 0 < sum("generate_series" in statement and "LATERAL" in statement for statement in statements) / seconds < 40
    assert connections <= 17  # a pool of 15, the listener for notifications, and this query


@pytest.mark.parametrize(
    ("tenants", "reason"),
    [
        ([Tenant("a", schema="a"), Tenant("a", schema="b")], "two tenants named 'a'"),
        ([Tenant("a", schema="a"), Tenant("b", schema="a")], "tenants 'a' and 'b' have the same tables"),
        (["a"], "each of the tenants must be a Tenant"),
        ([Tenant("a", schema="a")], "a tenant's schema needs PostgreSQL"),
        ([], "there is no tenant 'a'"),
    ],
)
async def test_a_wrong_list_is_refused(tenants: list[Tenant], reason: str, tmp_path: Path) -> None:
    app = Reliamq(Settings(database=f"sqlite:///{tmp_path}/main.db"), tenants=lambda: iter(tenants))
    with pytest.raises(ConfigurationError, match=reason):
        await app.create_tables(tenant="a")


def test_wrong_arguments_are_refused_and_show_no_secret() -> None:
    with pytest.raises(ConfigurationError, match="tenants must be a function"):
        Reliamq(Settings(), tenants=[Tenant("a")])  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="give tenants or transactions"):
        Reliamq(Settings(), tenants=list, transactions=nullcontext)  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="schema must be"):
        Tenant("a", schema="a'; --")
    with pytest.raises(InvalidMessage, match="the name of a tenant must be"):
        Hotel(None).orders.message(Order(number=1), tenant="a/b")
    assert "secret" not in repr(Tenant("a", database="postgresql://me:secret@host/a"))


def test_republishing_does_not_prefix_the_id_twice() -> None:
    orders = Hotel(None).orders
    for given in (None, "x" * 200):
        first = orders.message(Order(number=1), id=given, tenant="acme")
        assert orders.message(Order(number=1), id=first.id, tenant="acme").id == first.id


@pytest.mark.parametrize(
    ("first", "other", "tables"),
    [
        (Tenant("a"), Tenant("b", schema="public"), {}),
        (Tenant("a"), Tenant("b", database="postgresql+asyncpg://other@db:5432/shop?sslmode=require"), {}),
        (Tenant("a", database="mysql://db/a"), Tenant("b", database="mysql://db/b"), {"schema": "billing"}),
        (Tenant("a", database="sqlite:///a.db"), Tenant("b", database="sqlite+aiosqlite:///./a.db"), {}),
    ],
)
async def test_two_urls_for_the_same_tables_are_refused(first: Tenant, other: Tenant, tables: dict[str, str]) -> None:
    """Each relay would send the other's messages as its own tenant's."""
    settings = Settings(database="postgresql://me@db/shop", tables=tables)

    with pytest.raises(ConfigurationError, match="tenants 'a' and 'b' have the same tables"):
        await list_tenants(lambda: [first, other], settings)


@pytest.mark.full
@pytest.mark.parametrize("driver", ["asyncpg", pytest.param("psycopg", marks=pytest.mark.soak)])
async def test_each_schema_may_have_types_of_its_own(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """A prepared statement remembers the types of its parameters."""
    url = database_url(request, driver, tmp_path)
    hotel = Hotel(url, *(tenants := await in_schemas(url, "ab")))
    for tenant in tenants:
        steps = ("CREATE TYPE state AS ENUM ('new')", "CREATE TABLE states (state state)")
        await sql(url, f'SET LOCAL search_path = "{tenant.schema}"', *steps)

    @hotel.app.handler(hotel.orders, group="states", effects="transaction", retry=ONCE)
    async def record(order: Order, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO states VALUES (:state)"), {"state": "new"})

    async def all_are_recorded() -> bool:
        return [len(await hotel.column(tenant, "state", "states")) for tenant in tenants] == [12, 12]

    async with hotel.app, hotel.serving():
        for tenant in tenants:
            await hotel.place(tenant, *range(12))
        await eventually(all_are_recorded)


@pytest.mark.full
async def test_a_tenant_with_a_wrong_url_or_a_broken_row_stops_no_other(tmp_path: Path) -> None:
    broken = await in_file(tmp_path, "broken")
    healthy = await in_file(tmp_path, "healthy")
    hotel = Hotel(None, Tenant("wrong", database=f"sqlite:///{tmp_path}/x.db?timeout=5s"), broken, healthy)
    async with hotel.app:
        await hotel.place(broken, 1)
        await sql(broken.database, "UPDATE reliamq_outbox SET headers = '{'")
        async with hotel.serving():
            await hotel.place(healthy, 2)
            await eventually(lambda: hotel.mailed == [("healthy", 2)])


def test_a_message_leaves_room_for_the_name_that_the_relay_adds() -> None:
    """O1"""
    app = Reliamq(Settings(), tenants=list)
    orders = app.topic("orders", Order, key=lambda _: "k", max_message_bytes=200)
    largest = orders.message(Order(account="a" * (orders.room - 26), number=1))

    assert of_tenant("t" * 63, largest).size == 200
    with pytest.raises(TooLarge):
        orders.message(Order(account="a" * (orders.room - 25), number=1))
