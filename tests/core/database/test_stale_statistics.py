"""On PostgreSQL, a burst takes linear work, even with plans that were cached while its table was empty (O6)."""

from contextlib import aclosing, asynccontextmanager
from datetime import timedelta

import psycopg
import pytest

from reliamq import Settings, idempotency, outbox
from reliamq.backends import open_backend
from reliamq.database import open_engine
from reliamq.history.storage.sources import Source
from reliamq.history.storage.sql_store import SqlStore
from reliamq.idempotency import TransactionGuard
from reliamq.logkit import Note, Record
from reliamq.outbox import SqlOutboxStore
from reliamq.settings import DEFAULT_TABLES
from reliamq.spi import ProcessedId
from reliamq.stores.history_tables import Evidence
from reliamq.stores.leases import open_lease_store
from tests.support.databases import database_url
from tests.support.waiting import wait_until

pytestmark = pytest.mark.anyio
DAY = timedelta(days=1)
BEFORE = 2_000
BURST = 6_000
WARM_UP = 12  # psycopg prepares a statement at its sixth execution, and the server plans it five more times
LOOKUPS = 50
READS_PER_ROW = 16
READS = """
    SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)
"""
OTHER_CLIENTS = """
    SELECT FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""
MESSAGES = """
    INSERT INTO {table} (message_id, bucket, topic, key, type, source, time, content_type, body, created_at, {columns})
    SELECT n, mod(n, 64), 'orders', int4send(mod(n, 640)), 'Order', '', '2026-01-01T00:00:00Z', '', '', 0, {values}
    FROM generate_series(1, %s::int) AS n
"""
PENDING = MESSAGES.format(table="reliamq_outbox", columns="attempts, available_at", values="0, 0")
DELAYED = MESSAGES.format(table="reliamq_outbox_later", columns="due_at", values="n")
IDS = "INSERT INTO {table} SELECT 'orders', 'billing', 'Order', n, {values} FROM generate_series(1, %s::int) AS n"
MANY_TOPICS = "INSERT INTO reliamq_processed SELECT n % 30, n % 30, n % 30, n, n FROM generate_series(1, 30000) AS n"


class Relay:
    """A workload: `fill` commits rows, and `drain` processes and removes them."""

    insertion = PENDING
    keep = timedelta(0)

    def __init__(self, admin):
        self.admin = admin

    @asynccontextmanager
    async def open(self, url):
        async with open_engine(url, pool_size=1) as self.engine:
            await outbox.create_tables_async(self.engine, keep=True)
            await idempotency.create_tables_async(self.engine)
            self.store = SqlOutboxStore(self.engine, keep=self.keep)
            yield

    async def fill(self, count):
        self.admin.execute(self.insertion, [count])

    async def drain(self, count):
        while rows := await self.store.claim("relay", limit=200, lease=DAY):
            await self.store.settle("relay", confirmed=rows, rejected=[])
            count -= len(rows)
        assert count == 0


class Retention(Relay):
    keep = timedelta(microseconds=1)

    async def drain(self, count):
        await super().drain(count)
        while await self.store.clean(limit=100):
            pass


class Delayed(Relay):
    insertion = DELAYED


class Inbox(Relay):
    insertion = IDS.format(table="reliamq_processed", values="n")

    async def drain(self, count):
        guard = TransactionGuard(self.engine)
        duplicates = min(count, LOOKUPS)
        for number in range(duplicates):
            assert not await guard.apply(ProcessedId("orders", "billing", "Order", str(count - number)), pytest.fail)

        self.admin.execute("INSERT INTO reliamq_processed VALUES ('', '', '', 'recent', 1e9)")
        while await guard.clean(limit=100):
            pass

        # Each duplicate keeps its id, and a row for the renewal
        assert self.admin.execute("DELETE FROM reliamq_processed").rowcount == 1 + 2 * duplicates


class Leases(Relay):
    insertion = IDS.format(table="reliamq_lease", values="1, 0, false, NULL, n")

    @asynccontextmanager
    async def open(self, url):
        async with super().open(url), open_lease_store(Settings(broker="memory://", database=url)) as self.leases:
            yield

    async def drain(self, count):
        store = self.leases
        for number in range(min(count, LOOKUPS)):
            grant = await store.acquire(ProcessedId("orders", "billing", "Order", str(count - number)), lease=DAY)
            assert await store.complete(grant, result=None, keep=DAY)
        self.admin.execute("DELETE FROM reliamq_lease")


class Broker:
    def __init__(self, admin):
        self.admin = admin

    @asynccontextmanager
    async def open(self, url):
        async with aclosing(open_backend(without_driver(url), {}).make_log()) as self.log:
            await self.log.create(["orders"])
            yield

    async def fill(self, count):
        await self.log.append("orders", [Record(0, None, {}, b"body")] * count)
        self.admin.execute("INSERT INTO reliamq_note SELECT n, 1, 'note' FROM generate_series(1, %s::int) n", [count])

    async def drain(self, count):
        for start in range(1, count + 1, 100):
            notes = await self.log.notes_at([str(number) for number in range(start, start + 100)])
            assert all(await self.log.write([Note(note.place, b"", note.revision) for note in notes]))

        position = 0
        while count:
            records = (await self.log.read("orders", 0, position))[:200]
            count -= len(records)
            position = records[-1].position
            await self.log.measure("orders", 0, position)
            await self.log.trim("orders", 0, position, 1e10)


def without_driver(url):
    return f"postgresql:{url.partition(':')[2]}"


def count_reads(admin):
    wait_until(lambda: not admin.execute(OTHER_CLIENTS).rowcount)  # a session reports its counters as it ends
    return admin.execute(READS).fetchone()[0]


def cases():
    for workload in (Relay, Retention, Delayed, Inbox, Leases, Broker):
        for statistics in ("emptied", "emptied-with-pages", "always-empty"):
            for driver in ("psycopg", "asyncpg-15"):
                is_main = (workload, statistics, driver) == (Retention, "always-empty", "psycopg")
                yield pytest.param(
                    workload, statistics, driver, marks=() if is_main else pytest.mark.full("postgresql")
                )


@pytest.mark.parametrize(("workload_class", "statistics", "driver"), list(cases()))
async def test_a_burst_takes_linear_work(workload_class, statistics, driver, request, tmp_path, monkeypatch):
    monkeypatch.setattr("reliamq.outbox.delayed.POLL_SECONDS", 0.0)
    url = database_url(request, driver, tmp_path)

    with psycopg.connect(without_driver(url), autocommit=True) as admin:
        workload = workload_class(admin)
        async with workload.open(url):
            tables = [name for (name,) in admin.execute("SELECT relname FROM pg_stat_user_tables")]
            for table in tables:
                admin.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")

            if statistics != "always-empty":
                await workload.fill(BEFORE)
                admin.execute(f"ANALYZE {', '.join(tables)}")
                await workload.drain(BEFORE)
            admin.execute(f"VACUUM (ANALYZE, TRUNCATE {statistics != 'emptied-with-pages'}) {', '.join(tables)}")

            for count in [0, *[1] * WARM_UP, BURST]:
                if count:
                    await workload.fill(count)
                await workload.drain(count)

        reads = count_reads(admin)

    assert LOOKUPS <= reads < READS_PER_ROW * (BEFORE + BURST)


@pytest.mark.full("postgresql")
@pytest.mark.parametrize("is_analyzed", [True, False])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg-15"])
async def test_reconciliation_reads_only_its_ids_from_the_inbox_of_many_topics(driver, is_analyzed, request, tmp_path):
    """The topic determines the group and the type, so the planner expects only a few rows in each group."""
    url = database_url(request, driver, tmp_path)
    ids = [str(30 * number) for number in range(LOOKUPS)]

    with psycopg.connect(without_driver(url), autocommit=True) as admin:
        async with open_engine(url, pool_size=1) as engine:
            store = SqlStore(Source(None, None, engine, DEFAULT_TABLES))
            await idempotency.create_tables_async(engine)
            admin.execute("ALTER TABLE reliamq_processed SET (autovacuum_enabled = off)")
            admin.execute("VACUUM ANALYZE reliamq_processed")
            for _ in range(WARM_UP):
                assert await store.processed(Evidence.INBOX, "0", "0", "0", ids) == {}

            admin.execute(MANY_TOPICS)
            if is_analyzed:
                admin.execute("ANALYZE reliamq_processed")
            found = await store.processed(Evidence.INBOX, "0", "0", "0", ids)

        assert found == {message_id: float(message_id) for message_id in ids[1:]}
        assert len(found) <= count_reads(admin) < 2 * LOOKUPS
