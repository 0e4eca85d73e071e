"""All topics of a process share their statements, and the pool follows the traffic."""

import asyncio
from collections import Counter
from contextlib import aclosing

import asyncpg
import pytest

from reliamq.backends import open_backend
from reliamq.logkit import Note, Record
from reliamq_postgresql import pool, statements
from tests.support.many_topics import consuming, declare_topics
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]


@pytest.fixture
async def log(postgresql_url):
    async with aclosing(open_backend(postgresql_url).make_log()) as log:
        await log.create([])
        yield log


@pytest.fixture
async def admin(postgresql_url):
    connection = await asyncpg.connect(postgresql_url)
    yield connection
    await connection.close()


@pytest.fixture
def sent(monkeypatch):
    """Each statement that was sent, with its values."""
    sent = []
    run = pool.Session.run

    async def record(session, statement, *values):
        sent.append((statement, values))
        return await run(session, statement, *values)

    monkeypatch.setattr(pool.Session, "run", record)
    return sent


async def test_a_second_start_and_the_status_need_no_more_statements_for_more_topics(postgresql_url, sent):
    backend = open_backend(postgresql_url)
    specs = await declare_topics(backend, 20)

    async def count_statements(topics):
        sent.clear()
        async with backend.storage() as storage, backend.status() as status:
            await storage.declare(topics)
            await storage.audit(topics)
            assert [group.topic for group in await status.read(topics)] == [spec.name for spec in topics]
        return Counter(statement for statement, _ in sent)

    assert await count_statements(specs) == await count_statements(specs[:1])


async def test_one_statement_renews_all_groups(postgresql_url, sent):
    backend = open_backend(postgresql_url, {"postgresql": {"member_timeout_seconds": 1}})

    def count_complete_renewals():
        return sum(statement == statements.REPLACE_UNLOCKED and len(values[0]) == 10 for statement, values in sent)

    async with consuming(backend, await declare_topics(backend, 10, partitions=1)):
        await eventually(lambda: count_complete_renewals() >= 3)


async def test_of_concurrent_writes_of_one_note_only_one_succeeds(log):
    (revision,) = await log.write([Note("group.a.g", b"old", 0)])

    results = await asyncio.gather(*[log.write([Note("group.a.g", b"%d" % index, revision)]) for index in range(3)])

    stored = [Note("group.a.g", b"%d" % index, new) for index, (new,) in enumerate(results) if new is not None]
    assert stored == await log.notes("group.a.g", 1)


async def test_a_locked_note_delays_only_its_own_group(log, admin):
    await log.write([Note("group.a.g", b"old", 0), Note("group.b.g", b"old", 0)])

    async with admin.transaction():
        await admin.execute("SELECT FROM reliamq_note WHERE place = 'group.a.g' FOR UPDATE")
        locked, free = [asyncio.create_task(log.write([note])) for note in await log.notes("group.*.g", 2)]
        assert all(await free)
        assert not locked.done()

    assert all(await locked)


async def test_the_pool_shrinks_after_a_burst_despite_concurrent_background_reads(log, admin, monkeypatch):
    monkeypatch.setattr(pool, "IDLE_SECONDS", 0.3)
    query = "SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL"

    await asyncio.gather(*[log.append(f"topic-{number}", [Record(0, None, {}, b"")]) for number in range(8)])
    assert log.history.epoch() >= 4  # it counts the connects

    async def has_shrunk():
        await asyncio.gather(log.notes("topic.a", 1), log.notes("group.a.g", 1), log.measure("a", 0, 0))
        return await admin.fetchval(query) == 1

    await eventually(has_shrunk)
