"""On SQLite a relay lets a trickle of rows gather, and that keeps no row from being sent."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox import Relay, SqlOutboxStore

from .conftest import Recorder, add, running, until

pytestmark = pytest.mark.anyio


@pytest.fixture
def database(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/shop.db"


async def test_a_relay_whose_deadline_is_shorter_than_the_pause_sends_all_the_same(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, ("anna", 1))
    rows = await store.claim("earlier", limit=1000, lease=timedelta(seconds=30))
    await store.settle("earlier", confirmed=rows, rejected=())
    await add(engine, ("anna", 2))
    await anyio.sleep(0.5)  # a trickle that has lasted so long has the longest pause
    recorder = Recorder()

    async def is_sent() -> bool:
        return recorder.numbers("anna") == [2]

    async with running(Relay(store, recorder, deadline=timedelta(milliseconds=50)).run):
        await until(is_sent)
