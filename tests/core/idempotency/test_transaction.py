"""The inbox commits an effect with its message id, so duplicates, races and crashes apply it once (I1, I2, I4)."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import anyio.abc
import anyio.lowlevel
import pytest
from pydantic import BaseModel
from sqlalchemy import Engine, event, insert, select, text, update
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import StaleDataError

from reliamq import idempotency, outbox
from reliamq.database import MYSQL as MYSQL_DIALECTS, is_retriable, open_engine, open_sync_engine
from reliamq.idempotency import (
    LeaseGuard,
    SqlLeaseStore,
    TransactionGuard,
    is_conflict,
    late_threads,
    retry_on_conflict,
)
from reliamq.idempotency.tables import processed
from reliamq.outbox import OutboxMessage
from reliamq.spi import ConfigurationError, EffectBusy, TransactionRequired
from reliamq.topics import Topic
from tests.support.databases import KINDS, MYSQL, asyncpg_in_full, servers_in_full
from tests.support.forked import HaltingProcess, halting_process
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

from .conftest import Account, Base, Effect, LateThread, effects, every_driver, inbox_size, new_id, record, record_sync
from .effect_process import apply_and_halt

pytestmark = pytest.mark.anyio


class Shipped(BaseModel):
    number: int


shipped = Topic("shipped", Shipped, key=lambda model: str(model.number))


# --- one commit -------------------------------------------------------------------------------------------------------


@every_driver
async def test_a_duplicate_message_is_applied_once(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()

    assert await guard.apply(identity, record(identity)) is True
    assert await guard.apply(identity, record(identity)) is False

    assert (await effects(engine), await inbox_size(engine)) == (1, 1)


async def test_a_sync_handler_applies_a_duplicate_once(engine: AsyncEngine, sync_engine: Engine) -> None:
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()

    assert await guard.apply_in_thread(identity, record_sync(identity)) is True
    assert await guard.apply_in_thread(identity, record_sync(identity)) is False
    assert await guard.apply(identity, record(identity)) is False  # both share the inbox

    assert (await effects(engine), await inbox_size(engine)) == (1, 1)


async def test_a_failed_effect_leaves_no_inbox_row_and_runs_again(engine: AsyncEngine, sync_engine: Engine) -> None:
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()

    async def fail(session: AsyncSession) -> None:
        await record(identity)(session)
        await session.flush()
        raise ValueError("no")

    def fail_sync(session: Session) -> None:
        record_sync(identity)(session)
        session.flush()
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await guard.apply(identity, fail)
    with pytest.raises(ValueError, match="no"):
        await guard.apply_in_thread(identity, fail_sync)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)
    assert await guard.apply(identity, record(identity)) is True


async def test_a_cancelled_effect_leaves_no_inbox_row(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()

    async def hang(session: AsyncSession) -> None:
        await record(identity)(session)
        await session.flush()
        scope.cancel()
        await anyio.sleep_forever()

    with anyio.CancelScope() as scope:
        await guard.apply(identity, hang)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@servers_in_full
async def test_a_hanging_thread_fails_later_attempts_without_starting_another_thread(
    engine: AsyncEngine, sync_engine: Engine
) -> None:
    """C4: further threads would block on the inbox row, and their attempts would never count."""
    guard = TransactionGuard(engine, sync_engine, wait=timedelta(seconds=0.1))
    identity = new_id()
    late = LateThread()
    await late.begin(guard, identity)
    for _ in range(2):
        with pytest.raises(TimeoutError, match="still runs in the thread of an earlier attempt"):
            await guard.apply_in_thread(identity, late.work)
    await late.finish(guard, identity)
    assert late.starts == 1


@asyncpg_in_full
async def test_a_thread_blocked_by_the_database_uses_no_attempt_until_the_outage_limit(
    engine: AsyncEngine, sync_engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C7: otherwise an outage would dead-letter messages whose handlers never ran, or may still commit."""
    guard = TransactionGuard(engine, sync_engine, wait=timedelta(seconds=0.1))
    identity = new_id()
    late = LateThread()
    late.release.set()
    async with engine.connect() as other:
        # The uncommitted inbox row blocks the thread.
        await other.execute(*guard.marking(identity, engine.dialect.name))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(guard.apply_in_thread, identity, late.work)
            await eventually(sync_engine.pool.checkedout)
            tasks.cancel_scope.cancel()
        with pytest.raises(EffectBusy, match="has not answered the thread of an earlier attempt"):
            await guard.apply_in_thread(identity, late.work)
        monkeypatch.setattr(late_threads, "MAX_OUTAGE_SECONDS", 0.1)
        with pytest.raises(TimeoutError, match="or for a handler that hangs"):
            await guard.apply_in_thread(identity, late.work)
        assert late.starts == 0
        late.scope = anyio.CancelScope()
        await other.rollback()

    await late.finish(guard, identity)
    assert late.starts == 1


@pytest.mark.parametrize("database", KINDS[1:], indirect=True)  # SQLite has no length limit
async def test_an_id_that_the_database_rejects_counts_as_an_attempt(engine: AsyncEngine, sync_engine: Engine) -> None:
    """C4: an external message can have any id. It must be dead-lettered instead of blocking its key forever."""
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id("long " * 100)
    with pytest.raises(DBAPIError):
        await guard.apply(identity, record(identity))
    with pytest.raises(DBAPIError):
        await guard.apply_in_thread(identity, record_sync(identity))
    async with LeaseGuard(SqlLeaseStore(engine), lease=timedelta(seconds=30)) as leases:
        with pytest.raises(DBAPIError):
            await leases.apply(identity, lambda _: anyio.lowlevel.checkpoint())


@servers_in_full
async def test_an_unwritable_inbox_does_not_count_as_an_attempt(engine: AsyncEngine, sync_engine: Engine) -> None:
    """C4: a database may be read-only after a failover, which must not dead-letter every message."""
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()
    async with engine.begin() as connection:
        await connection.exec_driver_sql("ALTER TABLE reliamq_processed RENAME TO gone")

    with pytest.raises(EffectBusy, match="takes no processed ids"):
        await guard.apply(identity, record(identity))
    with pytest.raises(EffectBusy, match="takes no processed ids"):
        await guard.apply_in_thread(identity, record_sync(identity))


async def test_the_outbox_messages_of_a_handler_commit_with_its_effect(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()
    fails = True

    async def consume_and_produce(session: AsyncSession) -> None:
        outbox.add(session, shipped, Shipped(number=1))
        await record(identity)(session)
        await session.flush()
        if fails:
            raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await guard.apply(identity, consume_and_produce)
    fails = False
    assert await guard.apply(identity, consume_and_produce)

    async with AsyncSession(engine) as session:
        assert len((await session.scalars(select(OutboxMessage))).all()) == 1


async def test_deduplication_is_per_message_type_and_group(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    for identity in (new_id("m"), new_id("m", kind="Cancelled"), new_id("m", group="other")):
        assert await guard.apply(identity, record(identity)) is True
        assert await guard.apply(identity, record(identity)) is False

    assert await effects(engine) == 3


# --- errors and transaction control in handlers -----------------------------------------------------------------------


@servers_in_full
async def test_an_integrity_error_of_the_handler_is_not_mistaken_for_a_duplicate(
    engine: AsyncEngine, sync_engine: Engine
) -> None:
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()

    async def insert_duplicate(session: AsyncSession) -> None:
        await session.execute(insert(Account).values(name="a", version=1))
        await session.execute(insert(Account).values(name="a", version=1))

    def insert_duplicate_sync(session: Session) -> None:
        session.execute(insert(Account).values(name="a", version=1))
        session.execute(insert(Account).values(name="a", version=1))

    with pytest.raises(IntegrityError):
        await guard.apply(identity, insert_duplicate)
    with pytest.raises(IntegrityError):
        await guard.apply_in_thread(identity, insert_duplicate_sync)

    assert await inbox_size(engine) == 0


@every_driver
async def test_a_caught_database_error_never_causes_a_success_without_the_effect(
    engine: AsyncEngine,
) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()

    async def catch(session: AsyncSession) -> None:
        await session.execute(insert(Effect).values(message_id=identity.message_id, pid=0))
        await session.execute(insert(Account).values(name="a", version=1))
        try:
            await session.execute(insert(Account).values(name="a", version=1))
        except IntegrityError:
            pass  # PostgreSQL has aborted the transaction, and would turn COMMIT into a rollback

    if engine.dialect.name in ("sqlite", "mysql"):  # they roll back only the statement
        assert await guard.apply(identity, catch)
        assert (await effects(engine), await inbox_size(engine)) == (1, 1)
        return
    with pytest.raises((TransactionRequired, DBAPIError)):
        await guard.apply(identity, catch)
    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@pytest.mark.xdist_group("mysql")
async def test_a_caught_deadlock_never_commits_a_partial_effect(mysql_url: str) -> None:
    """I2: MySQL and MariaDB roll back the whole transaction, and start a new one with the next statement."""
    async with open_engine(mysql_url) as engine:
        await idempotency.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
            await connection.execute(insert(Account), [{"name": name, "version": 1} for name in "ab"])
        identity = new_id()
        locked = anyio.Event()
        has_other = anyio.Event()

        async def catch(session: AsyncSession) -> None:
            await session.execute(update(Account).values(balance=1).where(Account.name == "a"))
            locked.set()
            await has_other.wait()
            with suppress(DBAPIError):
                await session.execute(update(Account).values(balance=1).where(Account.name == "b"))
            session.add(Effect(message_id=identity.message_id))

        async def other() -> None:
            await locked.wait()
            async with engine.begin() as connection:
                for _ in range(50):  # InnoDB rolls back the smaller transaction
                    await connection.execute(insert(Effect).values(message_id="other", pid=0))
                await connection.execute(update(Account).values(balance=2).where(Account.name == "b"))
                has_other.set()
                await connection.execute(update(Account).values(balance=2).where(Account.name == "a"))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(other)
            with pytest.raises(TransactionRequired, match="the transaction is gone"):
                await TransactionGuard(engine).apply(identity, catch)

        assert await inbox_size(engine) == 0
        assert await effects(engine) == 50


@servers_in_full
async def test_a_sync_handler_whose_transaction_was_rolled_back_fails(engine: AsyncEngine, sync_engine: Engine) -> None:
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()

    def end_transaction(session: Session) -> None:
        record_sync(identity)(session)
        session.flush()
        session.execute(text("ROLLBACK"))  # as SQLite does by itself when a disk is full

    with pytest.raises(TransactionRequired, match="begin_nested"):
        await guard.apply_in_thread(identity, end_transaction)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@servers_in_full
async def test_a_handler_can_use_savepoints(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()

    async def use_savepoints(session: AsyncSession) -> None:
        session.add(Account(name="a"))
        await session.flush()
        try:
            async with session.begin_nested():
                await session.execute(insert(Account).values(name="a", version=1))
        except IntegrityError:
            pass
        async with session.begin_nested():
            await record(identity)(session)

    assert await guard.apply(identity, use_savepoints) is True
    assert (await effects(engine), await inbox_size(engine)) == (1, 1)


@pytest.mark.parametrize("how", ["commit", "commit in a savepoint", "rollback", "close"])
@servers_in_full
async def test_a_handler_that_ends_the_transaction_itself_is_refused(engine: AsyncEngine, how: str) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()

    async def end_transaction(session: AsyncSession) -> None:
        await record(identity)(session)
        if how == "commit in a savepoint":
            await session.begin_nested()
        await {"rollback": session.rollback, "close": session.close}.get(how, session.commit)()

    with pytest.raises(TransactionRequired):
        await guard.apply(identity, end_transaction)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@servers_in_full
async def test_a_sync_handler_that_commits_or_rolls_back_is_refused(engine: AsyncEngine, sync_engine: Engine) -> None:
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()

    def commit(session: Session) -> None:
        record_sync(identity)(session)
        session.commit()

    def roll_back(session: Session) -> None:
        record_sync(identity)(session)
        session.rollback()

    for end_transaction in (commit, roll_back):
        with pytest.raises(TransactionRequired):
            await guard.apply_in_thread(identity, end_transaction)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@servers_in_full
async def test_a_missing_engine_is_a_configuration_error(engine: AsyncEngine) -> None:
    identity = new_id()
    with pytest.raises(ConfigurationError, match="synchronous"):
        await TransactionGuard(engine).apply_in_thread(identity, record_sync(identity))
    with pytest.raises(ConfigurationError, match="async engine"):
        await TransactionGuard(None).apply(identity, record(identity))


# --- conflicts --------------------------------------------------------------------------------------------------------


@every_driver
async def test_concurrent_duplicates_are_applied_once(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    for _ in range(5):
        identity = new_id()
        applied = []

        async def deliver(identity=identity, applied=applied) -> None:  # type: ignore[no-untyped-def]
            applied.append(await guard.apply(identity, record(identity)))

        async with anyio.create_task_group() as tasks:
            for _ in range(4):
                tasks.start_soon(deliver)
        assert sorted(applied) == [False, False, False, True]

    assert await effects(engine) == 5


async def test_the_second_delivery_runs_when_the_first_that_it_waited_for_fails(engine: AsyncEngine) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()
    started = anyio.Event()
    applied = []

    async def fail(session: AsyncSession) -> None:
        started.set()
        await anyio.sleep(0.1)  # meanwhile the second delivery blocks on the inbox row
        raise ValueError("no")

    async def first() -> None:
        with pytest.raises(ValueError, match="no"):
            await guard.apply(identity, fail)

    async def second() -> None:
        await started.wait()
        applied.append(await guard.apply(identity, record(identity)))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(first)
        tasks.start_soon(second)

    assert applied == [True]
    assert await effects(engine) == 1


@servers_in_full
async def test_a_version_conflict_runs_the_whole_effect_again_at_once(engine: AsyncEngine, sync_engine: Engine) -> None:
    guard = TransactionGuard(engine, sync_engine)
    runs = 0
    async with AsyncSession(engine) as session, session.begin():
        session.add(Account(name="a"))

    async def book(session: AsyncSession) -> None:
        nonlocal runs
        runs += 1
        account = await session.get_one(Account, "a")
        if runs == 1:  # simulates a concurrent update; on the same connection, because SQLite has one writer
            await session.execute(update(Account.__table__).values(version=99))  # type: ignore[arg-type]
        account.balance += 1

    def book_sync(session: Session) -> None:
        nonlocal runs
        runs += 1
        account = session.get_one(Account, "a")
        if runs == 3:
            session.execute(update(Account.__table__).values(version=99))  # type: ignore[arg-type]
        account.balance += 1

    assert await guard.apply(new_id(), book) is True
    assert runs == 2
    assert await guard.apply_in_thread(new_id(), book_sync) is True
    assert runs == 4

    async with AsyncSession(engine) as session:
        assert (await session.get_one(Account, "a")).balance == 2
    assert await inbox_size(engine) == 2


@pytest.mark.parametrize("driver", ["psycopg", *full("asyncpg")])
async def test_a_deadlock_of_two_effects_ends_with_both_applied(postgresql_url: str, driver: str) -> None:
    async with open_engine(postgresql_url.replace("postgresql:", f"postgresql+{driver}:")) as engine:
        await idempotency.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        async with AsyncSession(engine) as session, session.begin():
            session.add_all([Account(name="a"), Account(name="b")])
        guard = TransactionGuard(engine)
        locked = {"a": anyio.Event(), "b": anyio.Event()}

        async def move(source: str, target: str) -> None:
            async def effect(session: AsyncSession) -> None:
                await session.execute(select(Account).where(Account.name == source).with_for_update())
                locked[source].set()
                await locked[target].wait()
                await session.execute(select(Account).where(Account.name == target).with_for_update())

            assert await guard.apply(new_id(), effect) is True

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(move, "a", "b")
            tasks.start_soon(move, "b", "a")

        assert await inbox_size(engine) == 2


async def test_a_persistent_conflict_is_raised_after_the_last_attempt() -> None:
    calls = 0

    async def collide() -> None:
        nonlocal calls
        calls += 1
        raise StaleDataError("again")

    with pytest.raises(StaleDataError):
        await retry_on_conflict(collide, attempts=3)

    assert calls == 3
    assert is_conflict(StaleDataError()) is True
    assert is_conflict(ValueError()) is is_retriable(ValueError()) is False


# --- crashes ----------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def effect_process(
    database: str, message_id: str, stage: str, guard: str = "transaction"
) -> AsyncIterator[HaltingProcess]:
    """Yield a process that has halted at `stage`, and kill it afterwards."""
    async with halting_process(apply_and_halt, database, message_id, stage, guard) as process:
        assert await process.read_word() == stage
        yield process


@pytest.mark.parametrize(("stage", "left"), [("inside", 0), ("after", 1)])
async def test_a_worker_killed_before_or_after_its_commit_applies_the_effect_once(
    engine: AsyncEngine, database: str, stage: str, left: int
) -> None:
    identity = new_id()
    async with effect_process(database, identity.message_id, stage) as process:
        process.send_signal(signal.SIGKILL)
        assert await process.wait() == -signal.SIGKILL

    assert await TransactionGuard(engine).apply(identity, record(identity)) is (left == 0)
    assert (await effects(engine), await inbox_size(engine)) == (1, 1)


@servers_in_full
async def test_duplicates_in_two_processes_are_applied_once(engine: AsyncEngine, database: str) -> None:
    identity = new_id()
    async with (
        effect_process(database, identity.message_id, "race") as first,
        effect_process(database, identity.message_id, "race") as second,
    ):
        for process in (first, second):
            await process.proceed()
        answers = {await first.read_word(), await second.read_word()}
        await first.wait()
        await second.wait()

    assert answers == {"True", "False"}
    assert (await effects(engine), await inbox_size(engine)) == (1, 1)


# --- cleaning ---------------------------------------------------------------------------------------------------------


async def test_cleanup_deletes_only_expired_inbox_rows_in_chunks(
    engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.idempotency.cleaning.GRACE_SECONDS", 0)
    short = TransactionGuard(engine, keep=timedelta(0))
    long = TransactionGuard(engine)
    for guard, count in ((short, 5), (long, 2)):
        for _ in range(count):
            identity = new_id()
            await guard.apply(identity, record(identity))

    assert [await long.clean(limit=3) for _ in range(3)] == [3, 2, 0]
    assert await inbox_size(engine) == 2


@servers_in_full
async def test_cleanup_uses_the_expiry_index(engine: AsyncEngine) -> None:
    explain = "EXPLAIN QUERY PLAN" if engine.dialect.name == "sqlite" else "EXPLAIN"
    async with engine.begin() as connection:
        if engine.dialect.name == "postgresql":
            await connection.execute(text("SET LOCAL enable_seqscan = off"))  # an empty table is always scanned
        query = select(processed.c.message_id).where(processed.c.expires_at <= 1).order_by(processed.c.expires_at)
        compiled = query.limit(5).compile(engine.sync_engine, compile_kwargs={"literal_binds": True})
        plan = (await connection.execute(text(f"{explain} {compiled}"))).all()

    assert "reliamq_processed_expiry" in str(plan)
    assert "Sort" not in str(plan)
    assert "TEMP B-TREE" not in str(plan)


@pytest.mark.parametrize("way", ["connection", "COMMIT", "commit;", "  END", "ROLLBACK", "BEGIN"])
@servers_in_full
async def test_a_handler_that_ends_the_transaction_below_the_session_is_refused(engine: AsyncEngine, way: str) -> None:
    guard = TransactionGuard(engine)
    identity = new_id()

    async def end_transaction(session: AsyncSession) -> None:
        await record(identity)(session)
        await session.flush()
        if way == "connection":
            await (await session.connection()).commit()
        else:
            await session.execute(text(way))

    for _ in range(2):
        with pytest.raises(TransactionRequired):
            await guard.apply(identity, end_transaction)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


async def test_the_commit_fence_applies_only_to_the_transaction_of_the_handler(tmp_path: Path) -> None:
    """The listeners are shared by all sessions, and by all connections of the engine."""
    async with open_engine("sqlite://") as other, open_engine(f"sqlite:///{tmp_path}/own.db") as engine:
        await idempotency.create_tables_async(engine)

        async def commit_elsewhere(session: AsyncSession) -> None:
            async with AsyncSession(other) as own, own.begin():
                await own.execute(text("SELECT 1"))
            session.info.clear()
            await session.commit()

        with pytest.raises(TransactionRequired, match="must not end"):
            await TransactionGuard(engine).apply(new_id(), commit_elsewhere)

        async with AsyncSession(engine) as session, session.begin():  # on the connection that the handler had
            assert (await session.execute(select(processed))).all() == []


@pytest.mark.full
async def test_the_transaction_of_a_dead_host_does_not_block_redelivery(postgresql_url: str) -> None:
    """C2: by default, PostgreSQL takes two hours to detect a dead client."""
    async with open_engine(postgresql_url) as engine, anyio.create_task_group() as tasks:
        await idempotency.create_tables_async(engine)
        guard = TransactionGuard(engine, idle=timedelta(seconds=1))
        identity = new_id()
        started = anyio.Event()

        async def vanish(session: AsyncSession) -> None:
            started.set()
            await anyio.sleep_forever()

        async def do_nothing(session: AsyncSession) -> None: ...

        tasks.start_soon(guard.apply, identity, vanish)
        await started.wait()
        with anyio.fail_after(TIMEOUT_SECONDS):
            assert await TransactionGuard(engine).apply(identity, do_nothing)
        tasks.cancel_scope.cancel()


@servers_in_full
async def test_ids_do_not_expire_while_the_system_is_switched_off(
    engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I5: after a month of downtime, the broker may still redeliver a message whose acknowledgement was lost."""
    guard = TransactionGuard(engine, keep=timedelta(days=14))
    identity = new_id()
    assert await guard.apply(identity, record(identity))
    assert await guard.apply(acknowledged := new_id(), record(acknowledged))
    async with engine.begin() as connection:
        await connection.execute(update(processed).values(expires_at=processed.c.expires_at - 30 * 86400))

    assert await guard.clean(limit=10) == 0
    assert not await guard.apply(identity, record(identity))
    assert await guard.apply(other := new_id(), record(other))
    assert await guard.clean(limit=10) == 0
    monkeypatch.setattr("reliamq.idempotency.cleaning.GRACE_SECONDS", 0)  # an hour later
    assert await guard.clean(limit=10) == 1
    assert not await guard.apply(identity, record(identity))  # its redelivery has renewed it


@servers_in_full
async def test_ddl_is_refused_where_it_commits_implicitly(engine: AsyncEngine) -> None:
    """I2: on MySQL, DDL would commit the inbox row, so a handler that then fails would never run again."""
    guard = TransactionGuard(engine)
    identity = new_id()

    async def truncate(session: AsyncSession) -> None:
        await session.execute(text("CREATE TEMPORARY TABLE IF NOT EXISTS scratch (number INTEGER)"))
        await session.execute(text("DROP TABLE IF EXISTS no_such_table"))
        raise ValueError("after that")

    commits = engine.dialect.name in MYSQL_DIALECTS
    for _ in range(2):
        with pytest.raises(TransactionRequired if commits else ValueError):
            await guard.apply(identity, truncate)
    assert await inbox_size(engine) == 0


async def test_a_database_outage_does_not_count_as_an_attempt() -> None:
    """I2: the handler never started, so the message is retried later."""
    url = f"postgresql://user@{CLOSED_ADDRESS}/nowhere"
    started: list[object] = []

    async def effect(session: object) -> None:
        started.append(session)

    async with open_engine(url) as engine:
        with open_sync_engine(url) as sync_engine:
            guard = TransactionGuard(engine, sync_engine)
            with pytest.raises(EffectBusy, match="cannot be reached"):
                await guard.apply(new_id(), effect)
            with pytest.raises(EffectBusy, match="cannot be reached"):
                await guard.apply_in_thread(new_id(), started.append)
        leases = LeaseGuard(SqlLeaseStore(engine), lease=timedelta(seconds=1))
        async with leases:
            with pytest.raises(EffectBusy, match="cannot be reached"):
                await leases.apply(new_id(), effect)

    assert started == []


def lose_commit_reply(dialect: Any, monkeypatch: pytest.MonkeyPatch, *, is_down: bool) -> None:
    """Lose the reply to the next commit. With `is_down`, the next connection attempt fails too."""
    commit = dialect.do_commit
    connect = dialect.connect

    def commit_and_lose_reply(connection: Any) -> None:
        commit(connection)
        monkeypatch.setattr(dialect, "do_commit", commit)
        monkeypatch.setattr(dialect, "connect", refuse if is_down else connect)
        raise dialect.loaded_dbapi.ProgrammingError("Cannot operate on a closed database.")

    def refuse(*_: Any, **__: Any) -> None:
        monkeypatch.setattr(dialect, "connect", connect)
        raise dialect.loaded_dbapi.OperationalError("unavailable")

    monkeypatch.setattr(dialect, "do_commit", commit_and_lose_reply)


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_a_commit_whose_reply_is_lost_is_not_a_failure(
    engine: AsyncEngine, sync_engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I2: the guard looks up the outcome. If the database is down, the next delivery does, and no attempt is used."""
    guard = TransactionGuard(engine, sync_engine)
    for is_down in (False, True):
        identity = new_id()
        other = new_id()
        lose_commit_reply(engine.dialect, monkeypatch, is_down=is_down)
        lose_commit_reply(sync_engine.dialect, monkeypatch, is_down=is_down)
        if is_down:
            with pytest.raises(EffectBusy, match="cannot be reached"):
                await guard.apply(identity, record(identity))
            with pytest.raises(EffectBusy, match="cannot be reached"):
                await guard.apply_in_thread(other, record_sync(other))
        else:
            assert await guard.apply(identity, record(identity)) is True
            assert await guard.apply_in_thread(other, record_sync(other)) is True
        assert await guard.apply(identity, record(identity)) is await guard.apply(other, record(other)) is False

    assert (await effects(engine), await inbox_size(engine)) == (4, 4)


@pytest.mark.parametrize("database", ["psycopg", "asyncpg", MYSQL], indirect=True)
async def test_an_effect_whose_connection_was_lost_before_its_commit_has_failed(
    engine: AsyncEngine, sync_engine: Engine
) -> None:
    """C4 I2: the handler may be the cause, for example by exceeding the server's idle timeout."""
    guard = TransactionGuard(engine, sync_engine)
    identity = new_id()

    def lose_the_connection(session: Session) -> None:
        mysql = engine.dialect.name in MYSQL_DIALECTS
        number = session.scalar(text("SELECT connection_id()" if mysql else "SELECT pg_backend_pid()"))
        kill = f"KILL {number}" if mysql else f"SELECT pg_terminate_backend({number}, 5000)"

        def end_transaction(_: Session) -> None:
            with sync_engine.connect() as other:
                other.execute(text(kill))

        record_sync(identity)(session)
        session.flush()
        event.listen(session, "before_commit", end_transaction)

    with pytest.raises(DBAPIError):
        await guard.apply(identity, lambda session: session.run_sync(lose_the_connection))
    with pytest.raises(DBAPIError):
        await guard.apply_in_thread(identity, lose_the_connection)

    assert await guard.apply(identity, record(identity)) is True
    assert (await effects(engine), await inbox_size(engine)) == (1, 1)
