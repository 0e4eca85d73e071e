"""The open transactions of a frozen worker delay only the keys that they have locked (C3)."""

import signal
import sqlite3
from contextlib import AsyncExitStack, closing
from datetime import timedelta

import anyio
import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.orm import Session

from reliamq import Reliamq
from reliamq.idempotency import TransactionGuard
from reliamq.settings import Settings
from reliamq.spi import EffectBusy
from tests.support.databases import MYSQL
from tests.support.forked import halting_process
from tests.support.outbox import running
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

from .conftest import Account, effects, new_id, record
from .frozen_worker import Entry, create_app, freeze_in, use_feature, work

pytestmark = pytest.mark.anyio

ACCOUNTS = 200
on_servers = pytest.mark.parametrize("database", ["psycopg", *full("asyncpg"), MYSQL], indirect=True)


@pytest.mark.full
@pytest.mark.parametrize(
    ("database", "kind"),
    [
        *[("psycopg", kind) for kind in ("session", "asyncpg")],
        *[pytest.param("psycopg", kind, marks=pytest.mark.soak) for kind in ("def", "psycopg", "batch")],
        pytest.param("aiomysql", "session", marks=MYSQL.marks),
        *[pytest.param("aiomysql", kind, marks=[*MYSQL.marks, pytest.mark.soak]) for kind in ("def", "batch")],
    ],
    indirect=["database"],
)
async def test_the_other_worker_handles_all_keys_that_are_not_locked(engine, database, kind, tmp_path, caplog):
    broker = f"embedded:///{tmp_path}/broker.db"
    app = create_app(broker, database, kind, 0.01)
    everything = set(range(ACCOUNTS))
    async with engine.begin() as connection:
        await connection.execute(insert(Account), [{"name": str(number), "version": 1} for number in everything])

    async def publish(topic, accounts):
        for account in accounts:
            await app.topics[topic].publish(Entry(account=account))

    async def locked_accounts():
        async with engine.connect() as connection:
            query = select(Account.name, Account.balance).with_for_update(skip_locked=True)
            return everything - set(map(int, await connection.scalars(query)))

    async def has_locked_many():
        return len(await locked_accounts()) >= app.settings.database_pool_size

    async def have_balance(accounts, balance):
        async with engine.connect() as connection:
            return accounts <= set(map(int, await connection.scalars(select(Account.name).filter_by(balance=balance))))

    async with app:
        await publish("deposits", range(100))
        async with halting_process(work, broker, database, kind, 1.0) as frozen, AsyncExitStack() as other:
            await eventually(has_locked_many)  # it has no connection left for a further statement
            with closing(sqlite3.connect(tmp_path / "broker.db", timeout=TIMEOUT_SECONDS)) as connection:
                connection.execute("BEGIN IMMEDIATE")  # frozen with this lock, it would block the whole broker
                frozen.send_signal(signal.SIGSTOP)
                await anyio.sleep(0.1)  # until the signal has stopped all its threads
            locked = await locked_accounts()
            free = everything - (set(range(100)) if kind == "batch" else locked)  # a batch locks all its ids at once

            await other.enter_async_context(running(app.run_worker))
            await publish("deposits", range(100, ACCOUNTS))
            await eventually(lambda: have_balance(free, 1))
            await eventually(lambda: "Sessions that may hold the lock" in caplog.text)

            await publish("interest", range(ACCOUNTS))  # the first of these need the locked accounts
            await eventually(lambda: have_balance(free, 2))

            frozen.send_signal(signal.SIGCONT if kind != "batch" else signal.SIGKILL)
            await eventually(lambda: have_balance(everything, 2))

    assert locked
    assert "attempt 2" not in caplog.text


@on_servers
async def test_a_locked_id_postpones_its_message_and_the_log_names_the_session(engine, caplog):
    guard = TransactionGuard(engine)
    identity = new_id()

    async with engine.connect() as frozen:
        function = "connection_id" if engine.dialect.name == "mysql" else "pg_backend_pid"
        session = await frozen.scalar(text(f"SELECT {function}()"))
        await frozen.execute(*guard.marking(identity, engine.dialect.name))

        with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(EffectBusy, match="holds a lock"):
            await guard.apply(identity, record(identity))
        assert f"may hold the lock: {session} (" in caplog.text

    assert await guard.apply(identity, record(identity))
    assert await effects(engine) == 1


@on_servers
async def test_the_first_message_of_a_blocked_batch_does_not_wait_behind_the_locked_messages(engine):
    guard = TransactionGuard(engine)
    locked, free = new_id(), new_id()

    async def attempt_locked():
        with pytest.raises(EffectBusy, match="holds a lock"):
            await guard.apply(locked, record(locked))

    async with engine.connect() as frozen:
        await frozen.execute(*guard.marking(locked, engine.dialect.name))
        await attempt_locked()
        with pytest.raises(EffectBusy, match="holds a lock"):
            await guard.apply(free, lambda session: session.run_sync(guard.mark_too, [locked]))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(attempt_locked)
            tasks.start_soon(guard.apply, free, record(free))

    assert await effects(engine) == 1


@on_servers
async def test_a_handler_keeps_the_lock_timeout_of_its_session(engine):
    is_mysql = engine.dialect.name == "mysql"
    query = text("SELECT @@innodb_lock_wait_timeout" if is_mysql else "SHOW lock_timeout")
    guard = TransactionGuard(engine)
    identity = new_id()
    seen = []

    @event.listens_for(engine.sync_engine, "connect")
    def configure(connection, _):
        connection.cursor().execute("SET innodb_lock_wait_timeout = 7" if is_mysql else "SET lock_timeout = '7s'")
        connection.commit()

    async def handler(session):
        seen.append(await session.scalar(query))

    await engine.dispose()
    assert [await guard.apply(each, handler) for each in (identity, identity, new_id())] == [True, False, True]
    assert seen == [7 if is_mysql else "7s"] * 2


@on_servers
async def test_cleanup_does_not_wait_for_an_open_transaction(engine, monkeypatch):
    monkeypatch.setattr("reliamq.idempotency.cleaning.GRACE_SECONDS", 0)
    guard = TransactionGuard(engine, keep=timedelta(0))
    for _ in range(10):
        await guard.apply(new_id(), record(new_id()))

    async with engine.connect() as frozen:
        await frozen.execute(*TransactionGuard(engine).marking(new_id(), engine.dialect.name))
        assert await guard.clean(limit=500) == 10


@pytest.mark.full
@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
async def test_a_thread_stops_waiting_for_a_lock_after_its_timeout(engine, database, tmp_path):
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=database, database_pool_size=1))
    deposits = app.topic("deposits", Entry)
    started = []

    @app.handler(deposits, group="books", effects="transaction", timeout=timedelta(seconds=1))
    def book(entry: Entry, session: Session):
        started.append(entry.account)
        session.execute(text(f"SELECT pg_advisory_xact_lock({entry.account})"))

    async with app, running(app.run_worker), engine.connect() as frozen:
        await frozen.execute(text("SELECT pg_advisory_xact_lock(1)"))
        await deposits.publish(Entry(account=1))
        await eventually(lambda: started)
        await deposits.publish(Entry(account=2))
        await eventually(lambda: 2 in started)


@pytest.mark.full
@pytest.mark.parametrize(
    ("database", "feature"),
    [
        ("psycopg", "lease"),
        ("asyncpg", "rate"),
        *[pytest.param("aiomysql", feature, marks=MYSQL.marks) for feature in ("lock", "relay")],
    ],
    indirect=["database"],
)
async def test_the_server_ends_a_frozen_transaction_of_reliamq_itself(engine, database, feature, tmp_path):
    handled = []
    async with halting_process(freeze_in, f"embedded:///{tmp_path}/first.db", database, feature) as frozen:
        assert await frozen.read_word() == "frozen"
        async with use_feature(f"embedded:///{tmp_path}/second.db", database, feature, handled):
            await eventually(lambda: handled)
