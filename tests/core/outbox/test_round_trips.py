"""How many round trips a relay and a handler make to PostgreSQL, counted on the wire."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import idempotency, outbox
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.wakeup import was_woken
from reliamq.settings import DEFAULT_TABLES
from reliamq.spi import ProcessedId
from tests.support.outbox import add
from tests.support.servers.cluster import free_ports
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql
from tests.support.servers.proxy import Direction, Proxy

pytestmark = [pytest.mark.anyio, pytest.mark.full("postgresql"), pytest.mark.xdist_group("own databases")]
LEASE = timedelta(seconds=30)
WARM_UP = 8  # psycopg prepares a statement at its sixth execution
REPEATS = 4  # the best counts, because a relay occasionally has other work, such as preparing a statement
SIDE_POLLS = ("delayed.POLL_SECONDS", "clock_steps.CHECK_SECONDS", "claims.watermarks.FULL_SCAN_SECONDS")


class CountingProxy(Proxy):
    """Counts a round trip whenever a client speaks after the server has. One client at a time may be active."""

    round_trips = 0
    _last: Direction = "down"

    def _on_chunk(self, direction: Direction) -> None:
        self.round_trips += (self._last, direction) == ("down", "up")
        self._last = direction

    async def _pump(self, reader, writer, direction: Direction) -> None:
        read = reader.read

        async def counted_read(size: int) -> bytes:
            if chunk := await read(size):
                self._on_chunk(direction)
            return chunk

        reader.read = counted_read
        await super()._pump(reader, writer, direction)


@dataclass
class Wire:
    application: AsyncEngine
    store: SqlOutboxStore
    proxy: CountingProxy

    async def drain(self) -> tuple[int, int]:
        """Claim and settle as a relay does until a claim is empty. Return the numbers of rows and of round trips."""
        before = self.proxy.round_trips
        sent = 0
        while rows := await self.store.claim("relay", limit=100, lease=LEASE):
            await self.store.settle("relay", confirmed=rows, rejected=())
            sent += len(rows)
        return sent, self.proxy.round_trips - before

    async def relay_one_row(self, *, woken: bool) -> int:
        await add(self.application, ("a", 1))
        if not woken:
            was_woken(DEFAULT_TABLES)  # as if another process had committed it
        sent, round_trips = await self.drain()
        assert sent == 1
        return round_trips


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server:
        yield server


@pytest.fixture(autouse=True)
def no_side_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """They depend on the time, so after the first claim they are counted separately."""
    for name in (*SIDE_POLLS, "claims.watermarks.REFRESH_SECONDS"):
        monkeypatch.setattr(f"reliamq.outbox.{name}", 1e6)


@asynccontextmanager
async def wired(server: PostgresqlServer, driver: str, features: str) -> AsyncIterator[Wire]:
    with ExitStack() as stack:
        direct = stack.enter_context(server.fresh_database())
        database = make_url(direct).database or ""
        port = server.port
        if "pgbouncer" in features:
            port = make_url(stack.enter_context(run_pgbouncer(server.url(database)))).port
        proxy = stack.enter_context(CountingProxy(free_ports(1, PORTS)[0], port or 0))
        proxied = server.url(database, proxy.listen).replace("postgresql:", f"postgresql+{driver}:")

        async with open_engine(direct) as application, open_engine(proxied) as engine:
            if "tenant" in features:
                async with application.begin() as connection:
                    await connection.execute(text("CREATE SCHEMA acme"))
                application = application.execution_options(schema_translate_map={None: "acme"})
                engine = engine.execution_options(schema_translate_map={None: "acme"})

            keep = timedelta(days="keep" in features)
            await outbox.create_tables_async(application, keep=bool(keep))
            wire = Wire(application, SqlOutboxStore(engine, keep=keep, has_tenants="tenant" in features), proxy)
            for _ in range(WARM_UP):
                await wire.relay_one_row(woken=False)
            yield wire


@pytest.mark.parametrize(
    ("driver", "features", "statements", "trips_each"),
    [
        ("psycopg", "plain", 3, 1),  # a lease with the row, settle, and a lease that finds nothing
        ("asyncpg", "plain", 3, 1),
        ("psycopg", "tenant keep", 3, 1),  # the lease includes the check for a replay
        ("asyncpg", "tenant keep", 3, 1),
        ("psycopg", "pgbouncer tenant keep", 3, 1),
        ("asyncpg", "pgbouncer tenant keep", 3, 4),  # BEGIN with the settings, prepare, execute, COMMIT
    ],
)
async def test_round_trips_of_a_single_row_and_of_an_empty_poll(
    server: PostgresqlServer, driver: str, features: str, statements: int, trips_each: int
) -> None:
    async with wired(server, driver, features) as wire:
        woken = min([await wire.relay_one_row(woken=True) for _ in range(REPEATS)])
        polled = min([await wire.relay_one_row(woken=False) for _ in range(REPEATS)])
        _, empty = await wire.drain()

        assert (woken, polled, empty) == (statements * trips_each, (statements + 1) * trips_each, trips_each)
        status = await wire.store.status()
        assert (status.waiting, status.kept) == (0, WARM_UP + 2 * REPEATS if "keep" in features else 0)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_the_polls_for_delayed_messages_and_clock_steps_take_one_round_trip_each(
    server: PostgresqlServer, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in SIDE_POLLS[:2]:
        monkeypatch.setattr(f"reliamq.outbox.{name}", 1e-9)

    async with wired(server, driver, "plain") as wire:
        assert await wire.drain() == (0, 3)


@pytest.mark.parametrize("pooler", ["none", "pgbouncer"])
async def test_a_processed_id_is_sent_together_with_begin(server: PostgresqlServer, pooler: str) -> None:
    async def effect(session: AsyncSession) -> None:
        await session.execute(text("SELECT 1"))

    async with wired(server, "psycopg", pooler) as wire:
        await idempotency.create_tables_async(wire.application)
        async with open_engine(server.url(wire.application.url.database or "", wire.proxy.listen)) as engine:
            guard = idempotency.TransactionGuard(engine)
            round_trips = []
            for number in range(2 * WARM_UP):
                before = wire.proxy.round_trips
                assert await guard.apply(ProcessedId("topic", "group", "Order", str(number)), effect)
                round_trips.append(wire.proxy.round_trips - before)

    assert min(round_trips) == 3  # after a pause, the pool's ping adds one
