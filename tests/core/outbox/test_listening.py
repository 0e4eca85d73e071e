"""PostgreSQL's LISTEN and NOTIFY wake the relays of other processes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import anyio
import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq import Reliamq, outbox
from reliamq.database import open_engine
from reliamq.outbox.wakeup import listening
from reliamq.settings import RelaySettings, Settings
from reliamq.spi import ConfigurationError
from tests.support.outbox import Order, Recorder, orders
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import eventually

from .test_wakeup import idle_relay, wait_for_sent

pytestmark = pytest.mark.anyio


@pytest.fixture
async def listening_engine(postgresql_url: str) -> AsyncIterator[AsyncEngine]:
    """An engine on a database with the trigger and a listener."""
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine)
        await outbox.create_notify_trigger_async(engine)
        async with listening(postgresql_url):
            await eventually(lambda: _listens(engine))
            yield engine


async def _listens(engine: AsyncEngine) -> bool:
    async with engine.connect() as connection:
        found = await connection.scalar(text("SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'LISTEN%'"))
    return bool(found)


def commit_elsewhere(url: str, number: int) -> None:
    """Commit a message without the in-process wakeup, like another process."""
    with psycopg.connect(url) as connection:
        outbox.insert(connection, orders, Order(account="a", number=number))


async def test_a_commit_in_another_process_wakes_the_relay(listening_engine: AsyncEngine, postgresql_url: str) -> None:
    recorder = Recorder()
    async with idle_relay(outbox.SqlOutboxStore(listening_engine), recorder):
        commit_elsewhere(postgresql_url, 1)
        await wait_for_sent(recorder, 1)
        commit_elsewhere(postgresql_url, 2)
        await wait_for_sent(recorder, 1, 2)


async def test_the_listener_reconnects(listening_engine: AsyncEngine, postgresql_url: str) -> None:
    recorder = Recorder()
    async with idle_relay(outbox.SqlOutboxStore(listening_engine), recorder):
        with psycopg.connect(postgresql_url, autocommit=True) as connection:
            ended = connection.execute(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE query LIKE 'LISTEN%'"
            ).fetchone()
        assert ended == (1,)
        commit_elsewhere(postgresql_url, 1)  # the notification is lost, so the relay polls after reconnecting
        await wait_for_sent(recorder, 1)
        commit_elsewhere(postgresql_url, 2)
        await wait_for_sent(recorder, 1, 2)


async def test_creating_and_dropping_the_trigger_is_idempotent(postgresql_url: str) -> None:
    engine = create_engine(postgresql_url.replace("postgresql:", "postgresql+psycopg:"))
    outbox.create_tables(engine)
    for _ in range(2):
        outbox.create_notify_trigger(engine)
        outbox.create_notify_trigger(engine)
        outbox.drop_notify_trigger(engine)
        outbox.drop_notify_trigger(engine)
    with psycopg.connect(postgresql_url) as connection:
        assert connection.execute("SELECT count(*) FROM pg_trigger WHERE NOT tgisinternal").fetchone() == (0,)
    engine.dispose()


async def test_the_listener_tries_each_host_of_the_url(caplog: pytest.LogCaptureFixture) -> None:
    """SQLAlchemy and libpq have different syntaxes for several hosts."""
    connected = anyio.Event()

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connected.set()
        writer.close()

    async with await asyncio.start_server(accept, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        async with listening(f"postgresql://postgres@/postgres?host={CLOSED_ADDRESS}&host=127.0.0.1:{port}"):
            await eventually(connected.is_set)
            await eventually(lambda: "only polls for now" in caplog.text)  # else a half-open connection would leak


async def test_listening_requires_postgresql(tmp_path: object) -> None:
    settings = Settings(broker="memory://", database=f"sqlite:///{tmp_path}/o.db", relay=RelaySettings(listen=True))
    app = Reliamq(settings)
    async with app:
        with pytest.raises(ConfigurationError, match=r"relay\.listen needs PostgreSQL"):
            await app.run_relay(anyio.Event())
