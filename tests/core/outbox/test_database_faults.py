"""The database or the connection to it fails at each step of an application and a relay (O1 O3 O4).

Each key keeps its order, and a message is sent if and only if its transaction committed.
"""

from __future__ import annotations

import gc
import os
import random
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from datetime import timedelta
from pathlib import Path

import anyio
import psutil
import pytest
from sqlalchemy import create_engine, make_url, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from reliamq import outbox
from reliamq.backends import open_backend
from reliamq.database import open_engine, open_sync_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.spi import Backend, Durability, GroupSpec, TopicSpec
from tests.core.database.conftest import query
from tests.support.outbox import (
    Base,
    Booking,
    Order,
    Recorder,
    add,
    drain,
    first_occurrences,
    insert_now,
    orders,
    wait_for_backlog,
)
from tests.support.servers.cluster import free_ports
from tests.support.servers.mysql import MysqlServer, is_mariadb, run_mysql
from tests.support.servers.postgresql import PostgresqlServer, run_postgresql
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

from .test_crashes import broker_messages, relay_process

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("own databases")]
PORTS = range(16_000, 17_000)
ROWS = 30


@pytest.fixture(autouse=True)
def collect_garbage() -> Iterator[None]:
    """Make the warning about an unclosed connection fail the test that leaked it."""
    yield
    gc.collect()


@pytest.fixture(scope="module")
def dedicated_postgresql() -> Iterator[PostgresqlServer]:
    """A dedicated server, which tests may kill."""
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server:
        yield server


@pytest.fixture(scope="module")
def dedicated_mysql() -> Iterator[MysqlServer]:
    with run_mysql() as server:
        yield server


@pytest.fixture
def database(dedicated_postgresql: PostgresqlServer) -> Iterator[str]:
    with dedicated_postgresql.fresh_database() as url:
        yield url


@pytest.fixture
async def backend(tmp_path: Path) -> Backend:
    backend = open_backend(f"embedded:///{tmp_path}/broker.db")
    async with backend.storage() as storage:
        await storage.declare([TopicSpec("orders", (GroupSpec("g"),), durability=Durability.DEVELOPMENT)])
    return backend


# --- the relay's steps ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "driver", "stage"),
    [
        pytest.param(kind, driver, stage, marks=pytest.mark.full(part) if stage in usual else pytest.mark.soak)
        for kind, driver, part, usual in [
            ("dedicated_postgresql", "postgresql+psycopg", "postgresql", ["settled"]),
            ("dedicated_postgresql", "postgresql+asyncpg", "postgresql", ["sent"]),
            ("dedicated_mysql", "mariadb+aiomysql" if is_mariadb() else "mysql+aiomysql", "mysql", ["sent"]),
        ]
        for stage in ["claimed", "sent", "settled"]
    ],
)
async def test_a_relay_recovers_after_the_database_is_killed_and_restarted(
    request: pytest.FixtureRequest, backend: Backend, kind: str, driver: str, stage: str
) -> None:
    server: PostgresqlServer | MysqlServer = request.getfixturevalue(kind)
    with server.fresh_database() as plain:
        url = make_url(plain).set(drivername=driver).render_as_string(hide_password=False)
        async with open_engine(url) as engine:
            await outbox.create_tables_async(engine)
            added = await add(engine, *(("abc"[number % 3], number) for number in range(ROWS)))
        async with relay_process(url, backend, stage) as process:
            server.process.kill()
            await process.proceed(1_000)  # do not halt again
            await anyio.sleep(0.5)  # let the relay run into the outage
            server.process.start()
            await _wait_until_empty(url)

    found = await broker_messages(backend)
    assert {message_id for message_id, _, _ in found} == set(added)
    for offset, account in enumerate("abc"):
        assert first_occurrences([number for _, key, number in found if key == account]) == list(range(offset, ROWS, 3))


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.full("postgresql")
async def test_tcp_keepalive_detects_a_dead_host_within_twenty_seconds(
    dedicated_postgresql: PostgresqlServer, database: str, driver: str
) -> None:
    """A dead host does not close its connections, and the operating system would wait for up to two hours."""
    async with open_engine(database.replace("postgresql:", f"postgresql+{driver}:")) as engine, engine.connect():
        connected = [connection for connection in psutil.Process().net_connections("tcp") if connection.raddr]
        (descriptor,) = [
            connection.fd for connection in connected if connection.raddr.port == dedicated_postgresql.port
        ]
        with socket.socket(fileno=os.dup(descriptor)) as duplicate:
            assert duplicate.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if sys.platform == "linux":
                assert duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 10
                assert duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 20_000


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.full("postgresql")
async def test_a_refused_connection_raises_a_sqlalchemy_error(
    dedicated_postgresql: PostgresqlServer, database: str, driver: str
) -> None:
    """A starting or full server refuses connections too. SQLAlchemy 2.0 does not wrap this error of asyncpg."""
    with open_sync_engine(dedicated_postgresql.url("postgres")) as engine, engine.begin() as server:
        server.execute(text(f"ALTER DATABASE {make_url(database).database} ALLOW_CONNECTIONS false"))
    async with open_engine(database.replace("postgresql:", f"postgresql+{driver}:")) as refused:
        with pytest.raises(DBAPIError, match="not currently accepting connections"):
            await SqlOutboxStore(refused).status()


async def _wait_until_empty(database: str) -> None:
    async with open_engine(database) as engine:
        await wait_for_backlog(SqlOutboxStore(engine), 0)


# --- the application's commit -----------------------------------------------------------------------------------------


@pytest.fixture
def proxied(dedicated_postgresql: PostgresqlServer, database: str) -> Iterator[tuple[Proxy, str]]:
    """A proxy in front of the server, and the database's URL through it."""
    with open_sync_engine(database) as engine:
        outbox.create_tables(engine)
        Base.metadata.create_all(engine)
    (port,) = free_ports(1, PORTS)
    with Proxy(port, dedicated_postgresql.port or 0) as proxy:
        yield (
            proxy,
            dedicated_postgresql.url(database.rpartition("/")[2], port).replace("postgresql:", "postgresql+psycopg:"),
        )


def book(session: Session, number: int) -> None:
    session.add(Booking(number=number))
    outbox.add(session, orders, Order(account="a", number=number))


async def outcome_of(database: str) -> tuple[Sequence[int], list[int]]:
    """Return the numbers of the committed bookings, and of the messages that a relay sends."""
    recorder = Recorder()
    async with open_engine(database) as engine:
        await drain(SqlOutboxStore(engine), recorder)
    with open_sync_engine(database) as plain, Session(plain) as session:
        return session.scalars(select(Booking.number).order_by(Booking.number)).all(), recorder.numbers("a")


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.full("postgresql")
async def test_after_an_unanswered_commit_the_message_is_sent_only_if_it_committed(
    proxied: tuple[Proxy, str], database: str, direction: str
) -> None:
    """O1: "up" drops the COMMIT, and "down" drops its reply."""
    proxy, url = proxied
    engine = create_engine(url, poolclass=NullPool)

    def cut_when_decided() -> None:
        try:
            if direction == "down":
                wait_until(lambda: query(database, "SELECT 1 FROM booking"))
        finally:
            proxy.cut()

    cutting = threading.Timer(0.1, cut_when_decided)
    with pytest.raises(DBAPIError), Session(engine) as session:
        book(session, 1)
        insert_now(session)  # otherwise the proxy would drop the INSERT that precedes the COMMIT
        proxy.drop(direction)
        cutting.start()
        session.commit()
    cutting.join()
    proxy.heal()

    bookings, sent = await outcome_of(database)
    assert bookings == sent == ([1] if direction == "down" else [])


@pytest.mark.full
async def test_with_random_disconnects_exactly_the_committed_messages_are_sent(
    proxied: tuple[Proxy, str], database: str
) -> None:
    """O1: a connection may break in the middle of a reply."""
    proxy, url = proxied
    engine = create_engine(url, poolclass=NullPool)
    rng = random.Random(7)
    acknowledged = set[int]()
    for number in range(60):
        proxy.cut_after(rng.randrange(400, 1_600))
        try:
            with Session(engine) as session:
                book(session, number)
                session.commit()
            acknowledged.add(number)
        except DBAPIError:
            continue
    proxy.heal()

    bookings, sent = await outcome_of(database)
    assert bookings == sent
    assert acknowledged <= set(bookings)
    assert 5 < len(bookings) < 55  # both happened


# --- a relay with broken connections ----------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_relay_sends_everything_in_order_despite_repeated_disconnects(
    proxied: tuple[Proxy, str], database: str
) -> None:
    """O3 O4"""
    proxy, url = proxied
    async with open_engine(database) as engine:
        added = await add(engine, *(("abc"[number % 3], number) for number in range(600)))
    recorder = Recorder()
    async with anyio.create_task_group() as tasks, open_engine(url) as engine:
        store = SqlOutboxStore(engine)
        stop = anyio.Event()
        relay = outbox.Relay(store, recorder, batch=20, lease=timedelta(seconds=1), poll=timedelta(milliseconds=10))
        tasks.start_soon(relay.run, stop)
        for _ in range(10):
            await anyio.sleep(0.2)
            await anyio.to_thread.run_sync(proxy.cut)
        await _wait_until_empty(database)
        stop.set()

    assert {message.id for message in recorder.stored} == set(added)
    for offset, account in enumerate("abc"):
        assert first_occurrences(recorder.numbers(account)) == list(range(offset, 600, 3))


@pytest.mark.soak
async def test_a_relay_stops_although_its_database_does_not_respond(
    proxied: tuple[Proxy, str], caplog: pytest.LogCaptureFixture
) -> None:
    """Closing the engine must not hang either."""
    proxy, url = proxied
    with anyio.fail_after(TIMEOUT_SECONDS):
        async with anyio.create_task_group() as tasks, open_engine(url) as engine:
            stop = anyio.Event()
            tasks.start_soon(outbox.Relay(SqlOutboxStore(engine), Recorder(), lease=timedelta(seconds=1)).run, stop)
            await anyio.sleep(0.5)
            await anyio.to_thread.run_sync(proxy.blackhole)
            await anyio.sleep(0.2)
            stop.set()

    assert "the relay stops without an answer within 1 s" in caplog.text
