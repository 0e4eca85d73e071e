"""Sent rows are retained for a time, and can be replayed (O7)."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest
from sqlalchemy import event, func, inspect, make_url, select, text, update
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.database import now_seconds, open_engine
from reliamq.outbox import OutboxMessage, Relay, SentMessage, SqlOutboxStore
from reliamq.outbox.table import KEPT_TABLES
from reliamq.spi import ConfigurationError, Message, Rejection, RejectionReason
from tests.support.connections import wait_for_blocked
from tests.support.databases import asyncpg_in_full, servers_in_full
from tests.support.outbox import (
    Order,
    Recorder,
    add,
    analyze,
    drain,
    first_occurrences,
    orders,
    relaying,
    unordered,
    wait_for_backlog,
)
from tests.support.statements import observing
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=30)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


async def backlog(store: SqlOutboxStore) -> int:
    return (await store.status()).waiting


async def sent_hours_ago(engine: AsyncEngine, hours: float, *ids: str) -> None:
    """Backdate retained rows."""
    async with engine.begin() as connection:
        then = now_seconds() - hours * 3600
        await connection.execute(update(SentMessage).where(SentMessage.message_id.in_(ids)).values(sent_at=then))


# --- retention --------------------------------------------------------------------------------------------------------


@asyncpg_in_full
@pytest.mark.full
async def test_a_retained_row_is_counted_and_not_resent(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    await add(engine, *((f"account-{number}", number) for number in range(950)))
    recorder = Recorder()

    await drain(retaining_store, recorder, batch=500)
    async with relaying(retaining_store, recorder):
        await anyio.sleep(0.2)  # nothing must be sent meanwhile

    assert len(recorder.stored) == 950
    status = await retaining_store.status()
    assert (status.waiting, status.kept) == (0, 950)
    assert status.kept_since is not None
    assert abs(status.kept_since - datetime.now(UTC)) < timedelta(minutes=1)


async def test_only_confirmed_rows_are_retained(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    await add(engine, ("a", 1), ("a", 2), ("a", 3))
    good, bad, _ = await retaining_store.claim("relay", limit=3, lease=LEASE)

    refused = Rejection(bad.message.id, RejectionReason.UNAVAILABLE, "injected by the test")
    await retaining_store.settle("relay", confirmed=[good], rejected=[(bad, refused)])

    status = await retaining_store.status()
    assert (status.waiting, status.kept) == (2, 1)


@servers_in_full
async def test_an_id_may_be_used_again_while_its_row_is_kept(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    """Ids are unique only among pending rows, as without retention."""
    recorder = Recorder()
    for number in (1, 2):
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, orders, Order(account="a", number=number), id="mine")
        await drain(retaining_store, recorder)
    assert (await retaining_store.status()).kept == 2

    assert await retaining_store.replay(since=HOUR) == 1  # rows with the same id are one message
    assert await retaining_store.replay(since=HOUR) == 0  # it is already pending
    await drain(retaining_store, recorder)

    assert recorder.numbers("a") == [1, 2, 1]


@servers_in_full
async def test_without_retention_its_tables_are_neither_created_nor_queried(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    queries: list[str] = []

    with observing(engine.sync_engine, lambda statement, _: queries.append(statement)):
        await add(engine, ("a", 1), ("a", 2))
        await drain(store, Recorder())
    async with engine.connect() as connection:
        tables = await connection.run_sync(lambda plain: inspect(plain).get_table_names())

    assert not {table.name for table in KEPT_TABLES} & set(tables)
    assert not [query for query in queries if "reliamq_outbox_sent" in query or "reliamq_outbox_replay" in query]
    assert (await store.status()).kept_since is None
    assert await store.clean(limit=10) == 0
    for refused in (store.replay(since=HOUR), store.kept(since=HOUR)):
        with pytest.raises(ConfigurationError, match=r"sent rows are not kept.*set outbox\.keep"):
            await refused


@servers_in_full
async def test_missing_retention_tables_are_reported_and_can_be_added(engine: AsyncEngine) -> None:
    await add(engine, ("a", 1))  # an existing outbox without retention
    retaining_store = SqlOutboxStore(engine, keep=DAY)
    missing_tables = (
        r"no table reliamq_outbox_sent and no table reliamq_outbox_replay; start the application once.*migration"
    )

    for refused in (retaining_store.replay(since=HOUR), retaining_store.kept(since=HOUR), retaining_store.status()):
        with pytest.raises(ConfigurationError, match=missing_tables):
            await refused
    recorder = Recorder()
    with pytest.raises(ConfigurationError, match=missing_tables):
        await Relay(retaining_store, recorder).run(anyio.Event())  # fails instead of retrying forever
    assert recorder.stored == []

    await outbox.create_tables_async(engine, keep=True)
    await drain(retaining_store, recorder)
    assert await retaining_store.replay(since=HOUR) == 1


@servers_in_full
async def test_tables_of_a_migration_lack_their_row_until_the_application_starts(engine: AsyncEngine) -> None:
    async with engine.begin() as connection:
        await connection.run_sync(outbox.metadata.create_all)
    retaining_store = SqlOutboxStore(engine, keep=DAY)

    with pytest.raises(ConfigurationError, match="no row in table reliamq_outbox_replay; start the application once"):
        await retaining_store.status()

    for _ in range(2):
        await outbox.create_tables_async(engine, keep=True)
    assert (await retaining_store.status()).kept == 0


@pytest.mark.full("postgresql")
async def test_a_user_without_create_permission_gets_an_error_only_with_retention(postgresql_url: str) -> None:
    """An administrator runs the migrations. Without retention, no migration is needed."""
    role = f"restricted_{make_url(postgresql_url).database}"
    as_role = postgresql_url.replace("postgres@", f"{role}@")
    async with open_engine(postgresql_url) as owner, open_engine(as_role) as engine:
        await outbox.create_tables_async(owner)
        await execute(owner, f"CREATE ROLE {role} LOGIN", *grants(role))
        try:
            with pytest.raises(ConfigurationError, match=r"no table reliamq_outbox_sent .*created: permission denied"):
                await outbox.create_tables_async(engine, keep=True)
            await outbox.create_tables_async(engine)
            await add(engine, ("a", 1))
            await drain(SqlOutboxStore(engine), Recorder())

            await outbox.create_tables_async(owner, keep=True)  # the migration
            await execute(owner, *grants(role))
            await outbox.create_tables_async(engine, keep=True)
            assert (await SqlOutboxStore(engine, keep=DAY).status()).kept == 0
        finally:
            await execute(owner, f"DROP OWNED BY {role}", f"DROP ROLE {role}")


def grants(role: str) -> list[str]:
    return [f"GRANT ALL ON ALL {kind} IN SCHEMA public TO {role}" for kind in ("TABLES", "SEQUENCES")]


async def execute(engine: AsyncEngine, *statements: str) -> None:
    async with engine.begin() as connection:
        for statement in statements:
            await connection.execute(text(statement))


# --- replaying --------------------------------------------------------------------------------------------------------


@asyncpg_in_full
@pytest.mark.parametrize("count", [10, *full(450)])
async def test_a_replay_sends_the_same_messages_again(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, count: int
) -> None:
    headers = {"trace": "ü"}
    async with AsyncSession(engine) as session, session.begin():
        for number in range(count):
            outbox.add(session, orders, Order(account="ab"[number % 2], number=number), headers=headers)
            outbox.add(session, unordered, Order(account="c", number=number))
    first = Recorder()
    second = Recorder()
    third = Recorder()
    await drain(retaining_store, first, batch=500)

    assert await retaining_store.replay(since=HOUR) == 2 * count
    assert (await retaining_store.status()).kept == 0
    await drain(retaining_store, second, batch=500)
    assert await retaining_store.replay(since=HOUR) == 2 * count  # replayed rows are retained again
    await drain(retaining_store, third, batch=500)

    def by_id(recorder: Recorder) -> list[Message]:
        return sorted(recorder.stored, key=lambda message: message.id)

    assert by_id(first) == by_id(second) == by_id(third)  # ids, sequences, times, bodies, headers
    for account in "ab":
        assert first.numbers(account) == second.numbers(account) == third.numbers(account)


@servers_in_full
async def test_a_replay_sends_exactly_its_window(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    ids = await add(engine, *(("a", number) for number in range(5)))
    async with AsyncSession(engine) as session, session.begin():
        other = outbox.add(session, unordered, Order(account="a", number=9))
    await drain(retaining_store, Recorder())
    for hours, message_id in zip((5, 4, 3, 2, 1), ids, strict=True):
        await sent_hours_ago(engine, hours, message_id)
    await sent_hours_ago(engine, 3, other)
    now = datetime.now(UTC)

    async def replayed(**window: Any) -> list[int]:
        preview = await retaining_store.kept(**window)
        recorder = Recorder()
        assert await retaining_store.replay(**window) == preview.rows
        await drain(retaining_store, recorder)
        for hours, message_id in zip((5, 4, 3, 2, 1), ids, strict=True):
            await sent_hours_ago(engine, hours, message_id)
        await sent_hours_ago(engine, 3, other)
        return [Order.model_validate_json(message.body).number for message in recorder.stored]

    assert await replayed(since=2.5 * HOUR) == [3, 4]
    assert await replayed(since=now - 2.5 * HOUR) == [3, 4]
    assert await replayed(since=4.5 * HOUR, until=now - 1.5 * HOUR, topic="orders") == [1, 2, 3]
    assert await replayed(since=now - 4.5 * HOUR, topic="unordered") == [9]
    assert await replayed(since=4.5 * HOUR, until=1.5 * HOUR, topic="orders") == [1, 2, 3]
    assert await replayed(since=now + HOUR) == []
    assert await replayed(since=DAY, topic="nowhere") == []


@servers_in_full
async def test_retained_rows_are_summarized_by_topic(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    old, middle, _ = await add(engine, ("a", 1), ("a", 2), ("a", 3))
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, unordered, Order(account="a", number=1))
    await drain(retaining_store, Recorder())
    await sent_hours_ago(engine, 20, old)
    await sent_hours_ago(engine, 2, middle)
    now = datetime.now(UTC)
    tolerance = timedelta(minutes=1)

    window = await retaining_store.kept(since=3 * HOUR)

    assert [(entry.topic, entry.rows) for entry in window.topics] == [("orders", 2), ("unordered", 1)]
    assert window.rows == 3
    assert abs(window.topics[0].first_sent_at - (now - 2 * HOUR)) < tolerance
    assert abs(window.topics[0].last_sent_at - now) < tolerance
    assert abs(window.since - (now - 3 * HOUR)) < tolerance
    assert window.until is None
    assert abs(window.complete_from - (now - DAY)) < tolerance
    assert window.oldest_sent_at is not None
    assert abs(window.oldest_sent_at - (now - 20 * HOUR)) < tolerance
    assert [(entry.topic, entry.rows) for entry in (await retaining_store.kept(since=DAY, topic="orders")).topics] == [
        ("orders", 3)
    ]


@pytest.mark.parametrize(
    ("window", "error"),
    [
        ({"since": datetime(2026, 11, 25)}, "since must be a datetime with a time zone"),
        ({"since": HOUR, "until": datetime(2026, 11, 25)}, "until must be a datetime with a time zone"),
        ({"since": HOUR, "until": -HOUR}, "until must be greater than zero"),
        ({"since": -HOUR}, "since must be greater than zero"),
        ({"since": "2h"}, "since must be a timedelta"),
    ],
)
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
async def test_an_invalid_window_is_refused(
    retaining_store: SqlOutboxStore, window: dict[str, Any], error: str
) -> None:
    for refused in (retaining_store.kept(**window), retaining_store.replay(**window)):
        with pytest.raises(ConfigurationError, match=error):
            await refused


@servers_in_full
async def test_a_window_uses_the_database_clock(
    engine: AsyncEngine, retaining_store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """O8"""
    await add(engine, ("a", 1), ("a", 2))
    monkeypatch.setattr(time, "time", lambda: 0.0)  # 1970
    claimed = await retaining_store.claim("relay", limit=2, lease=LEASE)
    await retaining_store.settle("relay", confirmed=claimed, rejected=[])
    await sent_hours_ago(engine, 3, claimed[0].message.id)

    assert await retaining_store.clean(limit=10) == 0
    assert await retaining_store.replay(since=2 * HOUR) == 1


async def test_replayed_rows_are_sent_in_order_before_the_pending_rows_of_their_key(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    """O3"""
    await add(engine, *(("a", number) for number in range(4)), *(("b", number) for number in range(4)))
    await drain(retaining_store, Recorder())
    await add(engine, *(("a", number) for number in range(4, 7)))
    assert await retaining_store.replay(since=HOUR) == 8

    again = Recorder()
    await drain(retaining_store, again, batch=3)

    assert again.numbers("a") == list(range(7))
    assert again.numbers("b") == list(range(4))
    sequences = [message.sequence or 0 for message in again.stored if message.key == b"a"]
    assert sequences == sorted(set(sequences))


@servers_in_full
@pytest.mark.usefixtures("long_retry_delay")
async def test_a_rejected_replayed_row_blocks_its_key_and_is_parked(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    """O5"""
    bad, _ = await add(engine, ("a", 0), ("a", 1))
    await drain(retaining_store, Recorder())
    await retaining_store.replay(since=HOUR)
    recorder = Recorder(lambda message: Rejection(bad, RejectionReason.INVALID, "no") if message.id == bad else None)

    async def rejected() -> bool:
        async with engine.connect() as connection:
            return await connection.scalar(select(func.max(OutboxMessage.attempts))) == 1

    async def parked() -> bool:
        return (await retaining_store.status()).parked == 1

    async with relaying(retaining_store, recorder):
        await eventually(rejected)
        assert recorder.stored == []
        async with engine.begin() as connection:
            await connection.execute(update(OutboxMessage).values(available_at=0.0))  # make the retry due
        await eventually(parked)
        await eventually(lambda: _kept(retaining_store, 1))

    assert recorder.numbers("a") == [1]
    assert await retaining_store.replay(since=HOUR) == 1  # the parked row is not replayed


async def _kept(store: SqlOutboxStore, expected: int) -> bool:
    return (await store.status()).kept == expected


@servers_in_full
async def test_a_row_whose_position_was_reused_is_replayed_before_the_newer_one(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    await add(engine, ("a", 1))
    await drain(retaining_store, Recorder())
    async with engine.begin() as connection:  # a recreated table restarts its positions
        taken = await connection.scalar(select(SentMessage.position))
    await add(engine, ("a", 2))
    async with engine.begin() as connection:
        await connection.execute(update(OutboxMessage).values(position=taken))

    assert await retaining_store.replay(since=HOUR) == 1
    recorder = Recorder()
    await drain(retaining_store, recorder)
    assert recorder.numbers("a") == [1, 2]
    assert (await retaining_store.status()).kept == 2


# --- replaying while relays run ---------------------------------------------------------------------------------------


async def test_a_confirmation_from_before_a_replay_is_ignored(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    """The broker may have lost the message, so the replayed row must not be deleted."""
    (message_id,) = await add(engine, ("a", 1))
    late = await retaining_store.claim("late", limit=1, lease=timedelta(0))
    taken_over = await retaining_store.claim("successor", limit=1, lease=LEASE)
    await retaining_store.settle("successor", confirmed=taken_over, rejected=[])
    assert await retaining_store.replay(since=HOUR) == 1

    await retaining_store.settle("late", confirmed=late, rejected=[])

    assert await backlog(retaining_store) == 1
    (again,) = await retaining_store.claim("next", limit=1, lease=LEASE)
    assert again.message.id == message_id
    await retaining_store.settle("next", confirmed=[again], rejected=[])
    assert await backlog(retaining_store) == 0


async def test_messages_in_flight_during_a_replay_are_resent(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    """The broker may have lost them after confirming, and no later replay would include them."""
    await add(engine, ("a", 1), ("a", 2))
    claimed = await retaining_store.claim("relay", limit=2, lease=LEASE)
    assert len(claimed) == 2
    assert await retaining_store.replay(since=HOUR) == 0

    await retaining_store.settle("relay", confirmed=claimed, rejected=[])

    assert await backlog(retaining_store) == 2
    recorder = Recorder()
    await drain(retaining_store, recorder)
    assert {message.id for message in recorder.stored} == {row.message.id for row in claimed}


@asyncpg_in_full
@pytest.mark.full
async def test_a_replay_beside_writers_and_relays_resends_all_confirmed_messages(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    stored: list[Message] = []
    replay_points: list[int] = []
    recorders = [Recorder() for _ in range(3)]
    for recorder in recorders:
        recorder.stored = stored  # one broker
    added: list[str] = []

    async def write() -> None:
        for start in range(0, 120, 3):
            added.extend(await add(engine, *(("abcd"[number % 4], number) for number in range(start, start + 3))))

    async def replay_now_and_then() -> None:
        for count in (20, 60, 100):
            await eventually(lambda least=count: len(stored) >= least)
            replay_points.append(len(stored))
            await retaining_store.replay(since=HOUR)

    async with relaying(retaining_store, *recorders, batch=7, lease=60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            tasks.start_soon(replay_now_and_then)
        await wait_for_backlog(retaining_store, 0)

    assert {message.id for message in stored} == set(added)
    for point in replay_points:
        assert {message.id for message in stored[:point]} <= {message.id for message in stored[point:]}
    combined = Recorder()
    combined.stored = stored
    for offset, account in enumerate("abcd"):
        assert first_occurrences(combined.numbers(account)) == list(range(offset, 120, 4))
    assert (await retaining_store.status()).kept == 120


@pytest.mark.parametrize("driver", ["psycopg", *full("asyncpg")])
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
async def test_a_replay_waits_for_an_uncommitted_settlement(postgresql_url: str, driver: str, isolation: str) -> None:
    """Otherwise the replay would miss a row whose settlement commits just after it has read the table."""
    url = postgresql_url.replace("postgresql:", f"postgresql+{driver}:")
    async with open_engine(url) as plain, anyio.create_task_group() as tasks:
        engine = plain.execution_options(isolation_level=isolation)
        await outbox.create_tables_async(engine, keep=True)
        retaining_store = SqlOutboxStore(engine, keep=DAY)
        await add(engine, ("a", 1))
        claimed = await retaining_store.claim("relay", limit=1, lease=LEASE)
        replayed: list[int] = []

        async def replay() -> None:
            replayed.append(await retaining_store.replay(since=HOUR))

        assert retaining_store._sent is not None
        async with engine.begin() as connection:  # the first half of a settlement, not yet committed
            await retaining_store._sent.retain(
                connection, claimed, await retaining_store._sent.block_replays(connection)
            )
            tasks.start_soon(replay)
            await wait_for_blocked(plain)
        await eventually(lambda: replayed)

        assert replayed == [1]


# --- cleanup ----------------------------------------------------------------------------------------------------------


@servers_in_full
async def test_cleanup_removes_only_expired_rows_oldest_first(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    ids = await add(engine, *((f"account-{number}", number) for number in range(950)))
    await drain(retaining_store, Recorder(), batch=500)
    await add(engine, ("waits", 1))
    await sent_hours_ago(engine, 25, *ids[:900])
    await sent_hours_ago(engine, 26, *ids[:30])
    await sent_hours_ago(engine, 23, *ids[900:])

    assert await retaining_store.clean(limit=30) == 30
    async with engine.connect() as connection:
        left = set(await connection.scalars(select(SentMessage.message_id)))
    assert left == set(ids[30:])
    assert await retaining_store.clean(limit=500) == 500
    assert await retaining_store.clean(limit=500) == 370
    assert await retaining_store.clean(limit=500) == 0
    status = await retaining_store.status()
    assert (status.kept, status.waiting) == (50, 1)


@pytest.mark.full
async def test_a_relay_removes_expired_rows_in_batches_while_it_sends(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    ids = await add(engine, *((f"account-{number}", number) for number in range(100)))
    await drain(retaining_store, Recorder())
    await sent_hours_ago(engine, 25, *ids)
    limits: list[int] = []

    class Watched(SqlOutboxStore):
        async def clean(self, *, limit: int) -> int:
            limits.append(limit)
            return await super().clean(limit=limit)

    await add(engine, *((f"account-{number}", number) for number in range(400)))  # more claims than removals
    watched = Watched(engine, keep=DAY)
    recorder = Recorder()
    started = time.monotonic()
    await drain(watched, recorder, batch=10)
    later = int((time.monotonic() - started) / 10)

    assert len(recorder.stored) == 400
    assert (await retaining_store.status()).kept == 400  # the new ones
    assert set(limits) == {20}
    assert 6 <= len(limits) <= 6 + later  # five full batches, an empty one, then one every ten seconds


@servers_in_full
async def test_a_failing_cleanup_does_not_block_sending(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    await add(engine, ("a", 1))

    class Broken(SqlOutboxStore):
        async def clean(self, *, limit: int) -> int:
            raise OperationalError("DELETE", {}, Exception("permission denied"))

    recorder = Recorder()
    await drain(Broken(engine, keep=DAY), recorder)

    assert recorder.numbers("a") == [1]
    assert (await retaining_store.status()).kept == 1


@servers_in_full
async def test_cleanup_takes_no_write_lock_if_no_row_has_expired(
    engine: AsyncEngine, retaining_store: SqlOutboxStore
) -> None:
    await add(engine, ("a", 1))
    await drain(retaining_store, Recorder())
    queries: list[str] = []

    @event.listens_for(engine.sync_engine, "before_cursor_execute")
    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        queries.append(statement.split(None, 1)[0] if "IMMEDIATE" not in statement else statement)

    assert await retaining_store.clean(limit=10) == 0

    assert set(queries) <= {"SELECT", "BEGIN", "PRAGMA"}


@pytest.mark.full
async def test_cleanup_uses_indexes(engine: AsyncEngine, retaining_store: SqlOutboxStore) -> None:
    ids = await add(engine, *((f"account-{number}", number) for number in range(3_000)))
    await drain(retaining_store, Recorder(), batch=500)
    await sent_hours_ago(engine, 25, *ids[:1_000])
    queries: list[tuple[str, Any]] = []

    @event.listens_for(engine.sync_engine, "before_cursor_execute")
    def record(_connection: object, _cursor: object, statement: str, parameters: Any, *_: object) -> None:
        if "FROM reliamq_outbox_sent" in statement and "sent_at" in statement:
            queries.append((statement, parameters))

    await analyze(engine, "reliamq_outbox_sent")
    assert await retaining_store.clean(limit=10) == 10

    explain = "EXPLAIN QUERY PLAN" if engine.dialect.name == "sqlite" else "EXPLAIN"
    async with engine.connect() as connection:
        probe, removal = [
            str((await connection.exec_driver_sql(f"{explain} {statement}", parameters)).all())
            for statement, parameters in queries.copy()
        ]
    assert "reliamq_outbox_sent_at" in probe, probe
    assert "reliamq_outbox_sent_pkey" in removal or "PRIMARY" in removal, removal
