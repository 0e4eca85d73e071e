"""On psycopg, a processed id and a block's only message bypass `Connection.execute`, but must behave as if not."""

import asyncio
import logging
import uuid
from contextlib import suppress

import anyio
import psycopg
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DataError, OperationalError

from reliamq import Reliamq, Settings, Topic, idempotency, outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.idempotency import TransactionGuard
from reliamq.spi import EffectBusy, ProcessedId
from tests.support.connections import wait_for_blocked
from tests.support.forked import exit_code_of
from tests.support.outbox import Order, orders
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS

from .conftest import query

pytestmark = pytest.mark.anyio
ORDER = Order(account="secret-account", number=1)
WARM_UP = 8  # psycopg prepares a statement at its sixth execution
BLOCKED = "FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
PREPARED = text("SELECT count(*) FROM pg_prepared_statements WHERE name LIKE 'reliamq%'")
first_or_later = pytest.mark.parametrize("is_first", [True, False], ids=["first statement", "later statement"])


@pytest.fixture
async def engine(postgresql_url):
    async with open_engine(postgresql_url) as engine:
        await idempotency.create_tables_async(engine)
        await outbox.create_tables_async(engine)
        yield engine


@pytest.fixture
async def app(engine, postgresql_url):
    settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=postgresql_url, durability="development")
    async with Reliamq(settings) as app:
        yield app


def new_id(message_id=None):
    return ProcessedId("topic", "group", "Order", message_id or uuid.uuid4().hex)


async def nothing(_):
    pass


async def add(app, message_id, *, is_first, topic=orders, order=ORDER):
    async with app.transaction() as session:
        if not is_first:
            await session.execute(text("SELECT 1"))
        outbox.add(session, topic, order, id=message_id)


@pytest.mark.parametrize("way", ["rollback", "savepoint", "savepoint on the driver", "drop"])
async def test_handlers_continue_after_psycopg_has_deallocated_the_prepared_insert(engine, postgresql_url, way):
    guard = TransactionGuard(engine)
    prepared = []

    async def count_prepared(session):
        prepared.append(await session.scalar(PREPARED))

    async def deallocate(session):
        driver = (await (await session.connection()).get_raw_connection()).driver_connection
        match way:
            case "rollback":
                raise LookupError
            case "savepoint":
                savepoint = await session.begin_nested()
                await session.connection()
                await savepoint.rollback()
            case "savepoint on the driver":
                async with driver.transaction(force_rollback=True):
                    pass
            case "drop":
                await driver.execute("DROP TABLE IF EXISTS missing")

    for _ in range(2):
        assert [await guard.apply(new_id(), count_prepared) for _ in range(WARM_UP)] == [True] * WARM_UP
        with suppress(LookupError):
            await guard.apply(new_id(), deallocate)

    assert prepared[WARM_UP - 1 : WARM_UP + 1] == [1, 0]
    assert prepared[-1] == 1
    assert query(postgresql_url, "SELECT count(*) FROM reliamq_processed") == [2 * WARM_UP + 2 * (way != "rollback")]


async def test_a_prepared_insert_recognizes_duplicates_also_in_threads(engine, postgresql_url):
    with open_sync_engine(postgresql_url) as sync_engine:
        guard = TransactionGuard(engine, sync_engine)

        for apply, effect in [(guard.apply, nothing), (guard.apply_in_thread, lambda _: None)] * 2:
            identities = [new_id(f"{uuid.uuid4().hex} ü'\\%s$1") for _ in range(WARM_UP)]
            assert [await apply(identity, effect) for identity in identities] == [True] * WARM_UP
            assert not await apply(identities[0], effect)

    assert identities[-1].message_id in query(postgresql_url, "SELECT message_id FROM reliamq_processed")


async def test_an_id_is_not_truncated_at_a_nul_character(engine):
    guard = TransactionGuard(engine)
    assert await guard.apply(new_id("a"), nothing)

    with pytest.raises(DataError):
        await guard.apply(new_id("a\0b"), nothing)


async def test_a_connection_that_ends_during_the_insert_of_a_processed_id_is_an_outage(engine, postgresql_url):
    guard = TransactionGuard(engine)
    identity = new_id()

    with psycopg.connect(postgresql_url) as holder:
        holder.execute("LOCK reliamq_processed")
        attempt = asyncio.create_task(guard.apply(identity, nothing))
        await wait_for_blocked(engine)
        query(postgresql_url, f"SELECT pg_terminate_backend(pid) {BLOCKED}")

        with pytest.raises(EffectBusy, match="terminating connection") as raised:
            await attempt

    assert raised.value.__cause__.connection_invalidated
    assert await guard.apply(identity, nothing)


@first_or_later
@pytest.mark.parametrize("way", ["disconnect", "cancel", "cancel scope"])
async def test_a_block_that_fails_while_it_waits_for_a_key_never_commits(app, engine, postgresql_url, is_first, way):
    scope = anyio.CancelScope()

    async def add_second():
        with scope:
            await add(app, "second", is_first=is_first)

    async with app.transaction() as holder:
        outbox.add(holder, orders, ORDER, id="first")
        await holder.flush()
        waiting = asyncio.create_task(add_second())
        await wait_for_blocked(engine)

        (statement,) = query(postgresql_url, f"SELECT query {BLOCKED}")
        assert "$1" in statement
        assert "secret" not in statement

        if way == "disconnect":
            query(postgresql_url, f"SELECT pg_terminate_backend(pid) {BLOCKED}")
            with pytest.raises(OperationalError, match="terminating connection") as raised:
                await waiting
            assert raised.value.connection_invalidated
            assert "secret" not in str(raised.value)
        else:
            (waiting if way == "cancel" else scope).cancel()
            await asyncio.wait([waiting])
            assert waiting.cancelled() or scope.cancelled_caught

    await add(app, "third", is_first=is_first)  # waits for the key, if the second block's session still exists
    assert query(postgresql_url, "SELECT message_id FROM reliamq_outbox ORDER BY position") == ["first", "third"]


@first_or_later
async def test_a_body_that_exceeds_the_socket_buffers_is_stored(app, postgresql_url, is_first):
    large = Order(account="ü" * 3_000_000, number=1)

    await add(app, "large", is_first=is_first, topic=Topic("large", Order, max_message_bytes=10**7), order=large)

    assert [Order.model_validate_json(body) for body in query(postgresql_url, "SELECT body FROM reliamq_outbox")] == [
        large
    ]


async def test_an_id_is_stored_correctly_after_a_change_of_the_client_encoding(app, postgresql_url):
    await add(app, "ä", is_first=False)

    async with app.transaction() as session:
        await session.execute(text("SET LOCAL client_encoding = 'LATIN1'"))
        outbox.add(session, orders, ORDER, id="ü")

    assert query(postgresql_url, "SELECT message_id FROM reliamq_outbox ORDER BY position") == ["ä", "ü"]


@pytest.mark.parametrize(
    "observer", ["before_cursor_execute", "after_cursor_execute", "do_execute", "logging", "cursor_factory"]
)
async def test_the_insert_is_visible_to_an_observer(engine, caplog, observer):
    seen = []

    class Cursor(psycopg.AsyncCursor):
        def execute(self, statement, *arguments, **options):
            seen.append(statement)
            return super().execute(statement, *arguments, **options)

    if observer == "logging":
        caplog.set_level(logging.INFO, "sqlalchemy.engine")
    elif observer == "cursor_factory":
        event.listen(
            engine.sync_engine, "checkout", lambda _, entry, __: setattr(entry.driver_connection, observer, Cursor)
        )
    else:
        event.listen(engine.sync_engine, observer, lambda *arguments: seen.extend(arguments))

    assert await TransactionGuard(engine).apply(new_id(), nothing)

    assert any(str(value).startswith("INSERT INTO reliamq_processed") for value in [*seen, *caplog.messages])


async def check_inserts_with_sentry(url):
    import sentry_sdk
    from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration

    class Discarding(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            pass

    seen = []
    sentry_sdk.init(
        transport=Discarding(),
        default_integrations=False,
        integrations=[SqlalchemyIntegration()],
        traces_sample_rate=1.0,
        before_breadcrumb=lambda breadcrumb, _: seen.append(breadcrumb["message"].split()[0]),
    )

    async def observe():
        seen.clear()
        assert await TransactionGuard(engine).apply(new_id(), lambda session: session.execute(text("SELECT 1")))
        return seen

    async with open_engine(url) as engine:
        await observe()  # connects
        assert await observe() == ["SELECT"]

        with sentry_sdk.start_span(name="request"):
            assert await observe() == ["INSERT", "SELECT"]

        event.listen(engine.sync_engine, "before_cursor_execute", lambda *_: None)
        assert await observe() == ["INSERT", "SELECT"]


async def test_sentry_sees_the_insert_only_in_a_sampled_span_or_beside_another_listener(engine, postgresql_url):
    """It runs in a child, because the SDK's listeners cannot be removed."""
    assert exit_code_of(anyio.run, check_inserts_with_sentry, postgresql_url, timeout=PROGRAM_TIMEOUT_SECONDS) == 0


async def test_a_listener_that_was_removed_does_not_slow_down_the_insert(engine):
    guard = TransactionGuard(engine)
    event.listen(engine.sync_engine, "before_cursor_execute", listener := lambda *_: None)
    event.remove(engine.sync_engine, "before_cursor_execute", listener)

    for _ in range(WARM_UP):
        await guard.apply(new_id(), nothing)

    async with engine.connect() as connection:
        assert await connection.scalar(PREPARED) == 1


@pytest.mark.parametrize("place", ["engine", "driver"])
async def test_the_transaction_begins_with_the_configured_isolation_level(engine, place):
    levels = []

    async def read_level(session):
        levels.append(await session.scalar(text("SHOW transaction_isolation")))

    if place == "engine":
        engine = engine.execution_options(isolation_level="SERIALIZABLE")
    else:
        async with engine.connect() as connection:
            driver = (await connection.get_raw_connection()).driver_connection
            await driver.set_isolation_level(psycopg.IsolationLevel.SERIALIZABLE)

    await TransactionGuard(engine).apply(new_id(), read_level)

    assert levels == ["serializable"]


async def test_a_task_with_consecutive_transactions_does_not_keep_the_only_connection(engine, postgresql_url):
    turns = []

    async def work(guard, name):
        async def note_turn(_):
            turns.append(name)

        for _ in range(5):
            await guard.apply(new_id(), note_turn)

    async with open_engine(postgresql_url, pool_size=1) as single:
        guard = TransactionGuard(single)
        with anyio.fail_after(TIMEOUT_SECONDS):
            await asyncio.gather(work(guard, "a"), work(guard, "b"))

    assert turns == ["a", "b"] * 5
