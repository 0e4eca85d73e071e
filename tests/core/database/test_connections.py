"""Connections to PostgreSQL find the primary, and the server notices when their client is gone."""

from __future__ import annotations

import socket
import uuid
from collections.abc import Iterator

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq import Reliamq, Settings, outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.database.urls import read_url
from reliamq.outbox import SqlOutboxStore
from reliamq.settings import RelaySettings
from tests.core.database.conftest import PORTS, Pair, both_drivers, query, with_driver
from tests.support.outbox import Order, Recorder, add, drain, running
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PostgresqlServer, run_postgresql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
PORT = text("SELECT inet_server_port()")


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    with run_postgresql(port=free_ports(1, PORTS)[0], tcp_keepalives_interval="2") as server:
        yield server


async def port_of(engine: AsyncEngine) -> int:
    async with engine.connect() as connection:
        return int(await connection.scalar(PORT))


@pytest.mark.parametrize(
    ("url", "hosts", "ports"),
    [
        ("postgresql://db1,db2/shop", "db1,db2", None),
        ("postgresql://db1,db2:6432/shop", "db1,db2", "6432,6432"),
        ("postgres://ada:a,b%40:c@db1:5433,[::1]:5434,db3/shop?sslmode=require", "db1,::1,db3", "5433,5434,5432"),
        ("postgresql+asyncpg://db1,db2/shop", "db1,db2", "5432,5432"),
        ("postgresql://ada:a,b/c@db1/shop", None, None),
    ],
)
def test_a_list_of_hosts_is_read(url: str, hosts: str | None, ports: str | None) -> None:
    parsed = read_url(url, is_async=True)

    assert (parsed.query.get("host"), parsed.query.get("port"), parsed.database) == (hosts, ports, "shop")


@pytest.mark.full("postgresql")
async def test_a_list_of_hosts_follows_the_primary(pair: Pair) -> None:
    url = f"postgresql://postgres@127.0.0.1:{pair.standby.port},127.0.0.1:{pair.primary.port}/postgres"
    async with open_engine(url) as psycopg, open_engine(with_driver(url, "asyncpg")) as asyncpg:
        with open_sync_engine(url) as engine, engine.connect() as connection:
            assert connection.scalar(PORT) == await port_of(psycopg) == await port_of(asyncpg) == pair.primary.port

        pair.fail_over()

        assert await port_of(psycopg) == await port_of(asyncpg) == pair.standby.port


@both_drivers
@pytest.mark.full("postgresql")
async def test_a_host_that_does_not_answer_is_skipped(
    server: PostgresqlServer, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.database.connecting.postgresql.SECONDS_PER_HOST", 2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = f"127.0.0.1:{silent.getsockname()[1]},127.0.0.1:{server.port}"
        async with open_engine(f"postgresql+{driver}://postgres@{hosts}/postgres") as engine:
            assert await port_of(engine) == server.port


@pytest.mark.full("postgresql")
async def test_an_application_runs_on_a_postgres_url_with_several_hosts(server: PostgresqlServer) -> None:
    (unused,) = free_ports(1, PORTS)
    with server.fresh_database() as plain:
        url = plain.replace("postgresql:", "postgres:").replace("@", f"@127.0.0.1:{unused},")
        app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, relay=RelaySettings(listen=True)))
        topic = app.topic("orders", Order, groups=["billing"])
        async with app, running(app.run_relay):
            async with app.transaction() as session:
                outbox.add(session, topic, Order(account="a", number=1))

            await eventually(lambda: not query(plain, "SELECT 1 FROM reliamq_outbox"))
            await eventually(lambda: query(plain, "SELECT 1 FROM pg_stat_activity WHERE query LIKE 'LISTEN%'"))


@both_drivers
@pytest.mark.full("postgresql")
async def test_the_server_probes_its_client_unless_it_is_configured_to_do_so_sooner(
    server: PostgresqlServer, driver: str
) -> None:
    """Otherwise the transaction of a client that has vanished keeps its locks for hours."""
    names = ("tcp_keepalives_idle", "tcp_keepalives_interval", "tcp_keepalives_count", "tcp_user_timeout")
    url = with_driver(server.url("postgres"), driver)

    async with open_engine(url) as engine, engine.connect() as connection:
        await connection.rollback()
        assert [await connection.scalar(text(f"SHOW {name}")) for name in names] == ["10", "2", "2", "20000"]
    with open_sync_engine(url) as sync_engine, sync_engine.connect() as sync_connection:
        assert [sync_connection.scalar(text(f"SHOW {name}")) for name in names] == ["10", "2", "2", "20000"]


@both_drivers
@pytest.mark.full("postgresql")
async def test_a_relay_works_on_a_sql_ascii_database(server: PostgresqlServer, driver: str) -> None:
    query(server.url("postgres"), f"CREATE DATABASE ascii_{driver} ENCODING SQL_ASCII TEMPLATE template0")
    recorder = Recorder()

    async with open_engine(with_driver(server.url(f"ascii_{driver}"), driver)) as engine:
        await outbox.create_tables_async(engine)
        added = await add(engine, ("Zoë", 1))
        await drain(SqlOutboxStore(engine), recorder)

    assert [message.id for message in recorder.stored] == added
    assert recorder.numbers("Zoë") == [1]
