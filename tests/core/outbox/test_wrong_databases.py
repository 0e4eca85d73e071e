"""A database that waiting does not mend ends the start at once, and says what to write."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import anyio
import psycopg
import pytest
import trustme
from sqlalchemy import Engine, make_url, text

from reliamq import ConfigurationError, idempotency, outbox
from reliamq.database import open_engine, open_sync_engine
from tests.core.outbox.readme import configure, run_readme
from tests.integrations.cli import RELIAMQ
from tests.support.docs import PAYMENTS_TABLE
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.postgresql import PostgresqlServer, postgresql_15, run_postgresql

PORTS = range(13_000, 14_000)
SECRET = "hunter2"  # noqa: S105  # of nobody
WORKER = (sys.executable, "-m", "reliamq.cli.worker_process", "orders:app")
"""What ``reliamq run`` starts, and ends with, unless its workers have run well before."""
RELAY = (*RELIAMQ, "relay", "orders:app")


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    """A server on a port, which offers TLS, which the wheel's cannot, and asks some users for a password."""
    (port,) = free_ports(1, PORTS)
    certificate = certificate_with_key(trustme.CA())
    with run_postgresql(
        postgresql_15, port=port, access="host all locked all scram-sha-256", certificate=certificate
    ) as server:
        with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
            connection.execute("CREATE ROLE locked LOGIN PASSWORD 'right'")
        yield server


async def connections_end() -> None:
    """asyncio ends encrypted connections in the background, and warns if its loop closes first."""
    selector = asyncio.get_running_loop()._selector
    with anyio.fail_after(30):
        while len(selector.get_map()) > 1:  # the loop's own pipe
            await anyio.sleep(0.01)


async def refusal(url: str) -> str:
    """What the start says."""
    with pytest.raises(ConfigurationError) as caught:
        async with open_engine(url) as engine:
            await outbox.create_tables_async(engine)
    assert SECRET not in str(caught.value)
    await connections_end()
    return str(caught.value)


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("sqlite://app.db", "a file URL needs three slashes; write sqlite:///app.db"),
        ("psql://ada:hunter2@host/app", "write postgresql:// instead"),
        ("postgresql+pg://ada:hunter2@host/app", "unknown driver 'pg'; write postgresql://"),
        ("oracel://ada:hunter2@host/app", "unknown database type 'oracel'; write one of sqlite://, postgresql://"),
        ("postgresql://ada:x@hunter2@host/app", "percent-encode '@' as %40"),
        ("postgresql://ada:x@host:hunter2/app", "the URL cannot be read, and is not shown"),
        ("postgresql://ada:x@one:1,two:hunter2/app", "the URL cannot be read, and is not shown"),
        ("postgresql://a/da:hunter2@host/app", "the URL cannot be read, and is not shown"),
    ],
)
@pytest.mark.anyio
async def test_a_url_that_cannot_be_right_is_refused_with_the_right_spelling(url: str, said: str) -> None:
    assert said in await refusal(url)


@pytest.mark.anyio
async def test_a_file_that_is_no_database_is_named(tmp_path: Path) -> None:
    (tmp_path / "app.db").write_text("some words\n" * 100)

    assert "app.db: file is not a database" in await refusal(f"sqlite:///{tmp_path}/app.db")


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize(
    ("place", "said"),
    [
        ("locked:hunter2@{}/postgres", "password authentication failed"),
        ("stranger@{}/postgres", 'role "stranger" does not exist'),
        ("postgres@{}/nowhere", 'database "nowhere" does not exist'),
        ("postgres@{}/postgres?sslmode=verify-full&sslrootcert=/nowhere.pem", "nowhere.pem"),
        ("postgres@{}/postgres?colour=hunter2", "colour"),
    ],
)
@pytest.mark.anyio
async def test_what_the_server_will_always_refuse_is_no_outage(
    server: PostgresqlServer, driver: str, place: str, said: str
) -> None:
    assert said in await refusal(f"postgresql+{driver}://{place.format(f'127.0.0.1:{server.port}')}")


@pytest.mark.anyio
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_encryption_is_asked_for_as_providers_write_it(server: PostgresqlServer, driver: str) -> None:
    url = f"postgresql+{driver}://postgres@127.0.0.1:{server.port}/postgres?sslmode=require"
    async with open_engine(url) as engine, engine.connect() as connection:
        assert await connection.scalar(text("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"))
    await connections_end()


@pytest.mark.parametrize("command", [WORKER, RELAY], ids=["run", "relay"])
@pytest.mark.server
def test_the_commands_end_with_exit_code_2(server: PostgresqlServer, tmp_path: Path, command: tuple[str, ...]) -> None:
    configure(tmp_path, f"postgresql://locked:{SECRET}@127.0.0.1:{server.port}/postgres")

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)

    assert done.returncode == 2
    assert "password authentication failed" in done.stderr
    assert SECRET not in done.stderr


# --- rights -----------------------------------------------------------------------------------------------------------

RIGHTS = ("SELECT, INSERT, UPDATE, DELETE ON ALL TABLES", "USAGE ON ALL SEQUENCES")


@pytest.fixture
def clerk(postgresql_url: str) -> Iterator[str]:
    """A database with the tables, as somebody who has just the rights that the documentation names."""
    role = f"clerk_{make_url(postgresql_url).database}"
    with open_sync_engine(postgresql_url) as engine:
        outbox.create_tables(engine)
        idempotency.create_tables(engine)
        execute(engine, PAYMENTS_TABLE)
        given = [f"GRANT {rights} IN SCHEMA public TO {role}" for rights in RIGHTS]
        execute(engine, f"CREATE ROLE {role} LOGIN", *given)
        yield postgresql_url.replace("postgres@", f"{role}@")
        execute(engine, f"DROP OWNED BY {role}", f"DROP ROLE {role}")


def execute(engine: Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def test_the_application_runs_with_the_documented_rights(clerk: str, tmp_path: Path) -> None:
    run_readme(tmp_path, clerk)


@pytest.mark.parametrize(
    ("right", "table", "command"),
    [
        ("DELETE", "reliamq_outbox", RELAY),
        ("UPDATE", "reliamq_outbox_lease", RELAY),
        ("INSERT", "reliamq_processed", WORKER),
    ],
)
def test_a_missing_right_ends_the_start_and_is_named(
    postgresql_url: str, clerk: str, tmp_path: Path, right: str, table: str, command: tuple[str, ...]
) -> None:
    with open_sync_engine(postgresql_url) as engine:
        execute(engine, f"REVOKE {right} ON {table} FROM {make_url(clerk).username}")
    configure(tmp_path, clerk)

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)

    assert done.returncode == 2
    assert f"this user lacks a permission: permission denied for table {table}" in done.stderr
