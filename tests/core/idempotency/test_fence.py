"""A handler with a session commits its whole effect or nothing, and an early commit is never silent (I2)."""

import sqlite3

import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine, event, insert, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, DeadLetter, Reliamq
from reliamq.idempotency import TransactionGuard
from reliamq.settings import Settings
from reliamq.spi import TransactionRequired
from reliamq.testing import run
from tests.support.databases import MYSQL
from tests.support.early_commits import EARLY_COMMITS

from .conftest import Account, Effect, effects, every_driver, inbox_size, new_id, record_sync

pytestmark = pytest.mark.anyio


@pytest.fixture(params=["async", pytest.param("def", marks=pytest.mark.full)])
def transfer(request, engine, sync_engine):
    """Runs a handler that calls `between` after its debit, and `after` after its credit."""
    guard = TransactionGuard(engine, sync_engine)

    def apply(between, after=lambda _: None):
        def handler(session):
            session.execute(insert(Effect).values(message_id="debit"))
            between(session)
            session.execute(insert(Effect).values(message_id="credit"))
            after(session)

        if request.param == "def":
            return guard.apply_in_thread(new_id(), handler)
        return guard.apply(new_id(), lambda session: session.run_sync(handler))

    return apply


def fail(_):
    raise LookupError


def executing(statement):
    return lambda session: session.connection().exec_driver_sql(statement)


def on_driver_cursor(statement):
    return lambda session: session.connection().connection.cursor().execute(statement)


@every_driver
async def test_no_statement_in_a_text_can_commit(engine, transfer):
    for statement in EARLY_COMMITS[engine.dialect.name]:
        with pytest.raises((TransactionRequired, LookupError)) as raised:
            await transfer(executing(statement), fail)

        assert (await effects(engine), await inbox_size(engine)) == (0, 0), statement
        raised.match("must not end")


async def test_the_driver_connection_cannot_commit(engine, transfer):
    with pytest.raises(TransactionRequired, match="must not end"):
        await transfer(lambda session: session.connection().connection.commit(), fail)

    async with engine.begin() as connection:  # the next user of the connection may commit
        await connection.execute(insert(Effect).values(message_id="other"))
    assert (await effects(engine), await inbox_size(engine)) == (1, 0)


@pytest.mark.parametrize("database", ["psycopg", "asyncpg"], indirect=True)
async def test_the_connection_cannot_commit_after_it_has_reconnected(engine, transfer):
    def commit_twice(session):
        connection = session.connection()
        with pytest.raises(TransactionRequired, match="must not end"):
            connection.commit()

        connection.rollback()
        connection.execute(insert(Effect).values(message_id="without a processed id"))
        connection.commit()

    with pytest.raises(TransactionRequired, match="must not end"):
        await transfer(commit_twice)

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_a_listener_that_executes_statements_itself_does_not_bypass_the_fence(engine, sync_engine, transfer):
    def execute(cursor, statement, parameters, _context):
        cursor.execute(statement, parameters)
        return True

    for target in (engine.sync_engine, sync_engine):
        event.listen(target, "do_execute", execute)

    with pytest.raises(TransactionRequired, match="must not end"):
        await transfer(executing("COMMIT"))

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@every_driver
async def test_nothing_commits_after_a_rollback_on_the_driver_cursor(engine, transfer):
    with pytest.raises(TransactionRequired, match="is gone"):
        await transfer(on_driver_cursor("ROLLBACK"))

    assert (await effects(engine), await inbox_size(engine)) == (0, 0)


@every_driver
async def test_a_commit_on_the_driver_cursor_is_reported(engine, transfer, caplog):
    assert await transfer(on_driver_cursor("COMMIT"))
    assert await effects(engine) == 2
    assert "committed early" in caplog.text

    with pytest.raises(DeadLetter, match="only a part of the effect"):
        await transfer(on_driver_cursor("COMMIT"), fail)


@pytest.mark.parametrize("database", [MYSQL], indirect=True)
async def test_a_commit_in_a_stored_procedure_is_reported(engine, transfer, caplog):
    def fail_in_flush(session):
        session.execute(insert(Account).values(name="a", version=1))
        session.add(Account(name="a"))

    async with engine.begin() as connection:
        await connection.execute(text("CREATE PROCEDURE harmless() SELECT 1"))
        await connection.execute(text("CREATE PROCEDURE commits() START TRANSACTION"))

    assert await transfer(executing("CALL harmless()"))
    with pytest.raises(LookupError):
        await transfer(executing("CALL harmless()"), fail)
    assert not caplog.text

    for after in (fail, fail_in_flush, lambda session: (fail_in_flush(session), session.flush())):
        with pytest.raises(DeadLetter, match="only a part of the effect"):
            await transfer(executing("CALL commits()"), after)


async def test_a_handler_may_leave_savepoints_open(engine, transfer):
    def open_savepoints(session):
        session.begin_nested()
        session.begin_nested()

    assert await transfer(open_savepoints)
    with pytest.raises(LookupError):
        await transfer(open_savepoints, fail)
    if engine.dialect.name == "mysql":  # as after a deadlock that the handler has caught
        with pytest.raises(OperationalError):
            await transfer(open_savepoints, on_driver_cursor("ROLLBACK"))

    assert (await effects(engine), await inbox_size(engine)) == (2, 1)


class ConnectionProxy:
    def __init__(self, connection):
        vars(self)["connection"] = connection

    def __getattr__(self, name):
        return getattr(self.connection, name)

    def __setattr__(self, name, value):
        setattr(self.connection, name, value)


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_a_proxied_driver_connection_commits(engine, sync_engine, request):
    url = sync_engine.url
    proxied = create_engine(
        url, creator=lambda: ConnectionProxy(sqlite3.connect(url.database, check_same_thread=False))
    )
    request.addfinalizer(proxied.dispose)

    assert await TransactionGuard(engine, proxied).apply_in_thread(new_id(), record_sync(new_id()))
    assert await effects(engine) == 1


def test_tenants_add_no_listeners_to_their_shared_pool():
    shared = create_engine("sqlite://")
    listeners = len(shared.pool.dispatch.checkin)

    for schema in ("first", "second"):
        TransactionGuard(None, shared.execution_options(schema_translate_map={None: schema}))

    assert len(shared.pool.dispatch.checkin) == listeners


class Transfer(BaseModel):
    pass


async def test_every_message_of_a_partly_committed_batch_becomes_a_dead_letter():
    app = Reliamq(Settings(broker="memory://", database="sqlite:///unused.db"))
    transfers = app.topic("transfers", Transfer)

    @app.handler(transfers, group="books", effects="transaction", batch=Batch())
    async def book(transfer: Transfer, session: AsyncSession):
        await session.run_sync(on_driver_cursor("COMMIT"))
        raise LookupError

    async with run(app) as stage:
        for _ in range(3):
            await stage.publish(transfers, Transfer())
        await stage.advance()

        assert ["only a part" in letter.reason for letter in stage.dead_letters] == [True] * 3
