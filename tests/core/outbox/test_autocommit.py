"""A relay's statements on PostgreSQL run outside transactions, and keep the guarantees that transactions gave them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import anyio
import pytest
from sqlalchemy import Engine, event, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq import outbox
from reliamq.database import open_engine
from reliamq.database.autocommit import Autocommit
from reliamq.database.autocommit.settings import LOCAL_SETTINGS, SESSION_SETTINGS
from reliamq.database.pools import open_shrinking_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from tests.support.outbox import Recorder, add, drain
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", ["psycopg", *full("asyncpg")], indirect=True)]
LEASE = timedelta(seconds=30)
# A setting must keep its source, or it would no longer follow the server's configuration. asyncpg itself sets jit
ALL_SETTINGS = text(
    "SELECT name, setting, CASE WHEN name <> 'jit' THEN source END FROM pg_settings WHERE name = ANY (:names)"
).bindparams(names=[*SESSION_SETTINGS, *LOCAL_SETTINGS, "synchronous_commit"])
OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


@pytest.fixture(params=["direct", pytest.param("pgbouncer", marks=pytest.mark.full("postgresql"))])
def url(request: pytest.FixtureRequest, database: str, sync_engine: Engine) -> Iterator[str]:
    """The URL of a database with an outbox, whose default isolation level is SERIALIZABLE."""
    parsed = make_url(database)
    with sync_engine.begin() as connection:
        connection.execute(text(f"ALTER DATABASE {parsed.database} SET default_transaction_isolation = serializable"))

    if request.param == "direct":
        yield database
        return
    with run_pgbouncer(parsed.set(drivername="postgresql").render_as_string()) as pooled:
        yield pooled.replace("postgresql:", f"{parsed.drivername}:")


async def test_a_statement_has_its_settings_and_other_users_of_the_connection_do_not(url: str, database: str) -> None:
    async with open_engine(url, pool_size=1) as engine:
        Autocommit(engine)
        await engine.dispose()  # replaces the pool
        async with engine.begin() as connection:
            await connection.execute(text("SET enable_hashjoin = off"))
            before = (await connection.execute(ALL_SETTINGS)).all()

        async with Autocommit(engine).connect() as single:
            assert await single.scalar(text("SELECT current_setting('transaction_isolation')")) == "read committed"
            assert await single.scalar(text("SELECT current_setting('enable_seqscan')")) == "off"
            if url != database:  # with asyncpg there is a transaction, in which a relay could freeze
                timeout = await single.scalar(text("SELECT current_setting('idle_in_transaction_session_timeout')"))
                assert timeout == "5s"
        await add(engine, ("a", 1))
        await drain(SqlOutboxStore(engine), Recorder())

        for _ in range(2):  # also after a rollback
            async with engine.connect() as connection:
                assert (await connection.execute(ALL_SETTINGS)).all() == before
                assert await connection.scalar(text("SHOW transaction_isolation")) == "serializable"


async def test_a_statement_that_fails_or_is_cancelled_leaves_no_transaction(url: str, sync_engine: Engine) -> None:
    async with open_engine(url, pool_size=1) as engine:
        with pytest.raises(DBAPIError, match="division by zero"):
            async with Autocommit(engine).connect() as single:
                await single.execute(text("SELECT 1 / 0"))
        with anyio.move_on_after(0.2):
            async with Autocommit(engine).connect() as single:
                await single.execute(text("SELECT pg_sleep(0.5)"))

        await add(engine, ("a", 1))
        with sync_engine.connect() as other:
            assert other.scalar(text("SELECT count(*) FROM reliamq_outbox")) == 1


async def test_a_relays_statements_share_a_checkout_until_other_code_needs_the_connection(database: str) -> None:
    pid = text("SELECT pg_backend_pid()")
    checkouts = []
    async with open_shrinking_engine(database) as engine:
        async with engine.connect() as other:
            settings = (await other.execute(ALL_SETTINGS)).all()
        event.listen(engine.sync_engine, "checkout", lambda *_: checkouts.append(1))

        for _ in range(10):
            async with Autocommit(engine).connect() as single:
                used = await single.scalar(pid)
        assert len(checkouts) <= 2  # the timer for idle connections may have taken it back

        async with engine.connect() as other:
            assert await other.scalar(pid) == used
            assert (await other.execute(ALL_SETTINGS)).all() == settings
            transaction = text("SELECT txid_current()")
            assert await other.scalar(transaction) == await other.scalar(transaction)

        async with Autocommit(engine).connect() as single:
            await single.scalar(pid)
        pool = engine.pool
    assert pool.checkedout() <= 0


async def test_a_checkout_that_waits_for_a_full_pool_gets_the_connection_of_a_relay(database: str) -> None:
    pid = text("SELECT pg_backend_pid()")
    used = []

    async def wait_for_connection() -> None:
        async with engine.connect() as other:
            used.append(await other.scalar(pid))

    async with open_shrinking_engine(database) as engine, AsyncExitStack() as stack:
        for _ in range(engine.pool.size() - 1):
            await stack.enter_async_context(engine.connect())
        async with anyio.create_task_group() as tasks, Autocommit(engine).connect() as single:
            used.append(await single.scalar(pid))
            tasks.start_soon(wait_for_connection)
            await anyio.wait_all_tasks_blocked()

    assert used[0] == used[1]


@pytest.mark.parametrize("is_relay", [True, False])
async def test_a_connection_that_is_lost_between_a_relays_statements_is_replaced(
    database: str, sync_engine: Engine, is_relay: bool
) -> None:
    one = text("SELECT 1")
    async with open_shrinking_engine(database) as engine:
        async with Autocommit(engine).connect() as single:
            await single.scalar(one)
        with sync_engine.connect() as other:
            other.execute(text(f"SELECT pg_terminate_backend(pid, 5000) {OTHERS}"))

        async with (Autocommit(engine) if is_relay else engine).connect() as connection:
            assert await connection.scalar(one) == 1


async def test_relays_that_compete_for_single_rows_get_each_of_them_once(engine: AsyncEngine) -> None:
    claimed = []

    async def relay(name: str) -> None:
        store = SqlOutboxStore(engine)
        while True:
            if rows := await store.claim(name, limit=10, lease=LEASE):
                claimed.extend(row.message.id for row in rows)
                await store.settle(name, confirmed=rows, rejected=())

    added = []
    async with anyio.create_task_group() as tasks:
        for name in "abc":
            tasks.start_soon(relay, name)
        for number in range(50):
            added.extend(await add(engine, ("account", number)))
            await eventually(lambda: len(claimed) >= len(added))
        tasks.cancel_scope.cancel()

    assert claimed == added


@pytest.mark.parametrize("size", [10, 10_000])
async def test_only_a_small_row_comes_with_the_statement_that_locks_its_lease(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    first_rows = PostgresqlClaims.first_rows
    reads = []

    async def counted_first_rows(*arguments):
        reads.append(arguments)
        return await first_rows(*arguments)

    monkeypatch.setattr(PostgresqlClaims, "first_rows", counted_first_rows)
    added = await add(engine, ("a" * size, 1))

    assert [row.message.id for row in await store.claim("relay", limit=10, lease=LEASE)] == added
    assert len(reads) == (size > 10)


async def test_a_connection_that_is_lost_during_a_send_does_not_cause_a_duplicate(
    engine: AsyncEngine, store: SqlOutboxStore, sync_engine: Engine
) -> None:
    await add(engine, ("a", 1))
    rows = await store.claim("relay", limit=10, lease=LEASE)
    with sync_engine.connect() as other:
        other.execute(text(f"SELECT pg_terminate_backend(pid, 5000) {OTHERS}"))

    await store.settle("relay", confirmed=rows, rejected=())

    assert (await store.status()).waiting == 0


async def test_the_application_does_not_get_a_lost_connection_of_the_relay(
    engine: AsyncEngine, store: SqlOutboxStore, sync_engine: Engine
) -> None:
    await store.claim("relay", limit=10, lease=LEASE)
    with sync_engine.connect() as other:
        other.execute(text(f"SELECT pg_terminate_backend(pid, 5000) {OTHERS}"))

    assert await add(engine, ("a", 1))


async def test_a_settlement_waits_for_a_running_replay_and_then_keeps_its_rows(url: str, sync_engine: Engine) -> None:
    async def is_blocked() -> bool:
        with sync_engine.connect() as other:
            return bool(other.scalar(text(f"SELECT count(*) {OTHERS} AND wait_event = 'relation'")))

    async with open_engine(url) as engine, open_engine(url) as relay_engine:
        await outbox.create_tables_async(engine, keep=True)
        store = SqlOutboxStore(relay_engine, keep=timedelta(days=1))
        rows = await store.claim("relay", limit=10, lease=LEASE)
        for number in range(8):  # until the statement is prepared and its plan is cached
            await store.settle("relay", confirmed=rows, rejected=())
            await add(engine, ("a", number))
            rows = await store.claim("relay", limit=10, lease=LEASE)

        async with anyio.create_task_group() as tasks, engine.begin() as replay:
            await replay.execute(text("LOCK TABLE reliamq_outbox_replay IN EXCLUSIVE MODE"))
            tasks.start_soon(lambda: store.settle("relay", confirmed=rows, rejected=()))
            await eventually(is_blocked)
            await replay.execute(text("UPDATE reliamq_outbox_replay SET number = 1"))

        status = await store.status()
        assert (status.waiting, status.kept) == (1, 7)
        assert await store.claim("another", limit=10, lease=LEASE)  # the lease was released


async def test_the_standby_of_another_server_does_not_count(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind a pooler, the server can change between two statements of a claim."""
    take_lease = PostgresqlClaims.lease

    async def on_the_old_server(*arguments, **options):
        lease = await take_lease(*arguments, **options)
        return replace(lease, has_standby=True, server_started_at=datetime(2000, 1, 1, tzinfo=UTC))

    monkeypatch.setattr(PostgresqlClaims, "lease", on_the_old_server)
    await add(engine, ("a", 1))

    with pytest.raises(ConnectionError, match="changed during a claim"):
        await store.claim("relay", limit=10, lease=LEASE)
