"""A permanent database error fails the startup at once, with a message that names the fix."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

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
from tests.support.servers.postgresql import PostgresqlServer, run_postgresql
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually

PORTS = range(13_000, 14_000)
SECRET = "hunter2"  # noqa: S105
WORKER = (sys.executable, "-m", "reliamq.cli.worker_process", "orders:app")
"""The process that `reliamq run` starts. If it fails at the first start, the command has the same exit code."""
RELAY = (*RELIAMQ, "relay", "orders:app")


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    """A server that offers TLS, and requires a password from the user `locked`."""
    (port,) = free_ports(1, PORTS)
    certificate = certificate_with_key(trustme.CA())
    with run_postgresql(port=port, access="host all locked all scram-sha-256", certificate=certificate) as server:
        with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
            connection.execute("CREATE ROLE locked LOGIN PASSWORD 'right'")
        yield server


async def wait_for_closed_sockets() -> None:
    """asyncio ends encrypted connections in the background, and warns if its loop closes first."""
    selector = asyncio.get_running_loop()._selector
    await eventually(lambda: len(selector.get_map()) <= 1)  # the loop's own pipe


async def startup_error(url: str) -> str:
    """Return the message of the startup error."""
    with pytest.raises(ConfigurationError) as caught:
        async with open_engine(url) as engine:
            await outbox.create_tables_async(engine)
    assert SECRET not in str(caught.value)
    await wait_for_closed_sockets()
    return str(caught.value)


@pytest.mark.parametrize(
    ("url", "expected"),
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
async def test_the_error_for_an_invalid_url_shows_the_correct_form(url: str, expected: str) -> None:
    assert expected in await startup_error(url)


@pytest.mark.anyio
async def test_a_file_that_is_not_a_database_is_named(tmp_path: Path) -> None:
    (tmp_path / "app.db").write_text("some words\n" * 100)

    assert "app.db: file is not a database" in await startup_error(f"sqlite:///{tmp_path}/app.db")


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("locked:hunter2@{}/postgres", "password authentication failed"),
        ("stranger@{}/postgres", 'role "stranger" does not exist'),
        ("postgres@{}/nowhere", 'database "nowhere" does not exist'),
        ("postgres@{}/postgres?sslmode=verify-full&sslrootcert=/nowhere.pem", "nowhere.pem"),
        ("postgres@{}/postgres?colour=hunter2", "colour"),
    ],
)
@pytest.mark.anyio
@pytest.mark.full("postgresql")
async def test_a_permanent_connection_error_is_a_configuration_error(
    server: PostgresqlServer, driver: str, location: str, expected: str
) -> None:
    assert expected in await startup_error(f"postgresql+{driver}://{location.format(f'127.0.0.1:{server.port}')}")


@pytest.mark.anyio
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.full("postgresql")
async def test_sslmode_require_turns_on_tls(server: PostgresqlServer, driver: str) -> None:
    url = f"postgresql+{driver}://postgres@127.0.0.1:{server.port}/postgres?sslmode=require"
    async with open_engine(url) as engine, engine.connect() as connection:
        assert await connection.scalar(text("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"))
    await wait_for_closed_sockets()


@pytest.mark.parametrize("command", [WORKER, RELAY], ids=["run", "relay"])
@pytest.mark.server
@pytest.mark.full("postgresql")
def test_the_commands_end_with_exit_code_2(server: PostgresqlServer, tmp_path: Path, command: tuple[str, ...]) -> None:
    configure(tmp_path, f"postgresql://locked:{SECRET}@127.0.0.1:{server.port}/postgres")

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert result.returncode == 2
    assert "password authentication failed" in result.stderr
    assert SECRET not in result.stderr


# --- permissions ------------------------------------------------------------------------------------------------------

PERMISSIONS = ("SELECT, INSERT, UPDATE, DELETE ON ALL TABLES", "USAGE ON ALL SEQUENCES")


@pytest.fixture
def restricted_url(postgresql_url: str) -> Iterator[str]:
    """The URL of a database with all tables, for a user who has only the documented permissions."""
    role = f"restricted_{make_url(postgresql_url).database}"
    with open_sync_engine(postgresql_url) as engine:
        outbox.create_tables(engine)
        idempotency.create_tables(engine)
        execute(engine, PAYMENTS_TABLE)
        grants = [f"GRANT {permissions} IN SCHEMA public TO {role}" for permissions in PERMISSIONS]
        execute(engine, f"CREATE ROLE {role} LOGIN", *grants)
        yield postgresql_url.replace("postgres@", f"{role}@")
        execute(engine, f"DROP OWNED BY {role}", f"DROP ROLE {role}")


def execute(engine: Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


@pytest.mark.full("postgresql")
def test_the_application_runs_with_the_documented_permissions(restricted_url: str, tmp_path: Path) -> None:
    run_readme(tmp_path, restricted_url)


@pytest.mark.parametrize(
    ("permission", "table", "command"),
    [
        ("DELETE", "reliamq_outbox", RELAY),
        ("UPDATE", "reliamq_outbox_lease", RELAY),
        ("INSERT", "reliamq_processed", WORKER),
    ],
)
@pytest.mark.full("postgresql")
def test_a_missing_permission_fails_the_startup_and_is_named(
    postgresql_url: str, restricted_url: str, tmp_path: Path, permission: str, table: str, command: tuple[str, ...]
) -> None:
    with open_sync_engine(postgresql_url) as engine:
        execute(engine, f"REVOKE {permission} ON {table} FROM {make_url(restricted_url).username}")
    configure(tmp_path, restricted_url)

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert result.returncode == 2
    assert f"this user lacks a permission: permission denied for table {table}" in result.stderr
