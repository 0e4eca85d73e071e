"""An engine detects PgBouncer with its first connections."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from reliamq.database import open_engine
from tests.support.servers.pgbouncer import run_pgbouncer

pytestmark = pytest.mark.anyio


@pytest.mark.full("postgresql")
async def test_no_connection_prepares_statements_if_several_open_at_once(postgresql_url: str) -> None:
    with run_pgbouncer(postgresql_url) as pooled:
        async with open_engine(pooled) as engine, AsyncExitStack() as stack:
            connections = await asyncio.gather(*(stack.enter_async_context(engine.connect()) for _ in range(12)))
            drivers = [(await connection.get_raw_connection()).driver_connection for connection in connections]

            assert [driver.prepare_threshold for driver in drivers] == [None] * 12
