"""Workers that share many groups lock their checkpoints in the same order, so they do not deadlock."""

import asyncio

import psycopg
import pytest

from reliamq import idempotency
from reliamq.database import open_engine
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

GROUPS = [(f"orders-{number}", "books") for number in range(5)]
WAITING = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


async def test_a_confirmation_locks_no_later_row_while_it_waits_for_the_first(postgresql_url):
    async with open_engine(postgresql_url) as engine:
        await idempotency.create_tables_async(engine)
        checkpoints = DatabaseCheckpoints(engine, DEFAULT_TABLES)
        value = await checkpoints.reserve(GROUPS, 0, lambda state: None)

        first = "name = (SELECT min(name) FROM reliamq_lock WHERE token = 0)"
        await sql(postgresql_url, f"UPDATE reliamq_lock SET token = 0 WHERE {first}", "ANALYZE")  # moves it last

        with psycopg.connect(postgresql_url) as other:
            other.execute(f"SELECT FROM reliamq_lock WHERE {first} FOR UPDATE")
            confirming = asyncio.create_task(checkpoints.confirm(GROUPS, value))
            await eventually(lambda: sql(postgresql_url, WAITING))
            lockable = other.execute("SELECT FROM reliamq_lock WHERE token = 0 FOR UPDATE SKIP LOCKED").rowcount
        await confirming

        assert lockable == len(GROUPS)
        assert (await checkpoints.read(GROUPS)).confirmed == dict.fromkeys(GROUPS, value)
