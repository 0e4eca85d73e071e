"""The password of a database, and of PostgreSQL as the broker, changes under load."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path

import anyio
import asyncpg
import psycopg
import pytest
import trustme
from psycopg import sql
from sqlalchemy import make_url, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from reliamq import ConfigurationError, Credentials, Delivery, Reliamq, Settings, Tenant
from reliamq.database import open_engine, open_sync_engine, permanent_errors
from reliamq.monitoring.reachability import UNREACHABLE_AFTER_TICKS, DatabaseMonitor
from tests.support.broker_app import Order
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.mysql import MysqlServer
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql
from tests.support.waiting import eventually
from tests.system.credentials.shop import NEW_PASSWORD, OLD_PASSWORD, Account, Shop, replace_file

pytestmark = pytest.mark.anyio
ON_POSTGRESQL = pytest.mark.xdist_group("password-postgresql")
Log = pytest.LogCaptureFixture

current_credentials: list[Credentials] = []
"""The result of `provide`. While it is empty, that function fails."""


def provide() -> Credentials:
    return current_credentials[0]


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    """A server that asks every user except `postgres` for a password."""
    (port,) = free_ports(1, PORTS)
    access = "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256"
    certificate = certificate_with_key(trustme.CA())
    with run_postgresql(port=port, access=access, certificate=certificate, fsync="on") as running:
        yield running


class Role:
    """A user of PostgreSQL who owns an empty database."""

    def __init__(self, server: PostgresqlServer, admin_url: str) -> None:
        self.name = f"shop_{secrets.token_hex(4)}"
        self.url = admin_url.replace("postgres@", f"{self.name}@")
        self._server = server
        self.account = Account(self._set_password, self._disconnect)

        self.execute(f"CREATE ROLE {self.name} LOGIN IN ROLE pg_monitor PASSWORD '{OLD_PASSWORD}'")
        self.execute(f"ALTER DATABASE {make_url(admin_url).database} OWNER TO {self.name}")

    def execute(self, statement: str) -> list[object]:
        with psycopg.connect(self._server.url("postgres"), autocommit=True) as connection:
            cursor = connection.execute(statement.encode())
            return list(cursor) if cursor.description else []

    def is_listening(self) -> bool:
        return bool(self.execute(f"SELECT 1 FROM pg_stat_activity WHERE usename = '{self.name}' AND query ~ '^LISTEN'"))

    def _set_password(self, password: str) -> None:
        self.execute(f"ALTER ROLE {self.name} PASSWORD {sql.quote(password)}")

    def _disconnect(self) -> None:
        # Twice, because a login that has read the old password may still be in progress
        for _ in range(2):
            self.execute(f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = '{self.name}'")


@pytest.fixture
def role(server: PostgresqlServer) -> Iterator[Role]:
    with server.fresh_database() as url:
        yield Role(server, url)


def with_driver(url: str, driver: str) -> str:
    return url.replace("postgresql:", f"postgresql+{driver}:")


def handle_natively(shop: Shop) -> None:
    @shop.app.handler(shop.orders, group="books", effects="transaction")
    async def book(order: Order, delivery: Delivery, connection: asyncpg.Connection) -> None:
        shop.record(order, delivery)


def handle_in_thread(shop: Shop) -> None:
    @shop.app.handler(shop.orders, group="books", effects="transaction")
    def book(order: Order, delivery: Delivery, session: Session) -> None:
        shop.record(order, delivery)


HANDLERS = {
    "session": lambda shop: shop.handle_with("transaction"),
    "lease": lambda shop: shop.handle_with("lease"),
    "native": handle_natively,
    "thread": handle_in_thread,
}


@ON_POSTGRESQL
@pytest.mark.parametrize(
    ("driver", "handler"),
    [
        ("psycopg", "session"),
        pytest.param("asyncpg", "session", marks=pytest.mark.soak),
        pytest.param("psycopg", "native", marks=pytest.mark.soak),
        pytest.param("asyncpg", "thread", marks=pytest.mark.soak),
        pytest.param("psycopg", "lease", marks=pytest.mark.soak),
    ],
)
@pytest.mark.full
async def test_the_password_of_the_database_rotates(
    role: Role, driver: str, handler: str, password_file: Path, local_broker: str, caplog: Log
) -> None:
    database = f"{with_driver(role.url, driver)}?password_file={password_file}"
    shop = Shop(broker=local_broker, database=database, worker={"lease": "2s"})
    HANDLERS[handler](shop)

    await shop.rotate(role.account, password_file, caplog, reporter="reliamq.consuming")


@ON_POSTGRESQL
@pytest.mark.full
async def test_the_password_of_postgresql_as_the_broker_rotates(
    role: Role, password_file: Path, local_database: str, caplog: Log
) -> None:
    broker = f"{role.url}?password_file={password_file}&member_timeout_seconds=3&partitions=2"
    replace_file(password_file, NEW_PASSWORD)
    with pytest.raises(ConfigurationError, match="authentication failed with the credentials from 'password_file'"):
        async with Shop(broker=broker).app:
            pass

    replace_file(password_file, OLD_PASSWORD)
    shop = Shop(broker=broker, database=local_database).handle_with("repeatable")
    await shop.rotate(role.account, password_file, caplog, reporter="reliamq.outbox")


@ON_POSTGRESQL
async def test_a_database_that_rejects_a_login_is_still_reachable(role: Role, password_file: Path) -> None:
    """Otherwise its workers would cancel handlers whose connections still work."""
    url = f"{role.url}?password_file={password_file}"
    await current_user(url)
    role.account.set_password(NEW_PASSWORD)
    monitor = DatabaseMonitor()
    for _ in range(UNREACHABLE_AFTER_TICKS):
        await monitor._tick(replied_at=0)

    await monitor._probe_if_silent(url)

    assert not monitor.is_unreachable


@ON_POSTGRESQL
@pytest.mark.soak
async def test_a_relay_listens_again_with_the_new_password(role: Role, password_file: Path, local_broker: str) -> None:
    database = f"{role.url}?password_file={password_file}"
    shop = Shop(broker=local_broker, database=database, relay={"listen": True}).handle_with("repeatable")

    async with shop.under_load():
        await eventually(role.is_listening)
        role.account.set_password(NEW_PASSWORD)
        replace_file(password_file, NEW_PASSWORD)
        await anyio.to_thread.run_sync(role.account.disconnect)

        await eventually(role.is_listening)


@pytest.mark.full
@ON_POSTGRESQL
async def test_each_tenant_has_its_own_credentials(
    server: PostgresqlServer, role: Role, password_file: Path, local_broker: str
) -> None:
    with server.fresh_database() as url:
        other = Role(server, url)
        other.account.set_password(NEW_PASSWORD)
        other_file = replace_file(password_file.with_name("other"), NEW_PASSWORD)
        tenants = [
            Tenant("a", database=f"{role.url}?password_file={password_file}"),
            Tenant("b", database=f"{other.url}?password_file={other_file}"),
        ]

        async with Reliamq(Settings(broker=local_broker), tenants=lambda: tenants) as app:
            for tenant, user in (("a", role.name), ("b", other.name)):
                async with app.transaction(tenant=tenant) as session:
                    assert await session.scalar(text("SELECT current_user")) == user
                async with app.transaction(asyncpg.Connection, tenant=tenant) as connection:
                    assert await connection.fetchval("SELECT current_user") == user


async def current_user(url: str) -> object:
    """Log in with a new engine, and translate errors as the startup does."""
    async with open_engine(url) as engine:
        with permanent_errors(engine.url):
            async with engine.connect() as connection:
                return await connection.scalar(text("SELECT current_user"))


@pytest.mark.full
@ON_POSTGRESQL
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_a_rejected_login_is_a_configuration_error_only_until_one_has_succeeded(role: Role, driver: str) -> None:
    url = with_driver(role.url, driver) + f"?credentials={__name__}:provide"
    current_credentials.clear()
    with pytest.raises(ConnectionError, match="provide failed: IndexError"):
        await current_user(url)

    current_credentials[:] = [Credentials(NEW_PASSWORD)]
    with pytest.raises(ConfigurationError, match="authentication failed with the credentials from"):
        await current_user(url)

    current_credentials[:] = [Credentials(OLD_PASSWORD, expires_at=4e9)]
    assert await current_user(url) == role.name

    # The cached password is used until the server rejects it. The user may change too.
    role.account.set_password(NEW_PASSWORD)
    current_credentials[:] = [Credentials("any", user="postgres")]
    with pytest.raises(ConnectionError, match="authentication failed with the credentials from"):
        await current_user(url)
    assert await current_user(url) == "postgres"


@pytest.mark.full
@ON_POSTGRESQL
@pytest.mark.parametrize("problem", ["authentication failed", "the file cannot be read"])
async def test_credentials_that_have_never_worked_stop_the_start(
    role: Role, problem: str, password_file: Path, local_broker: str
) -> None:
    replace_file(password_file, NEW_PASSWORD)
    if problem == "the file cannot be read":
        password_file.unlink()
    shop = Shop(broker=local_broker, database=f"{role.url}?password_file={password_file}").handle_with("transaction")

    with pytest.raises(ConfigurationError, match=problem), anyio.fail_after(30):
        async with shop.app:
            await shop.app.run_relay(anyio.Event())


@ON_POSTGRESQL
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.full
async def test_a_half_renewed_client_certificate_is_an_outage(role: Role, driver: str, tmp_path: Path) -> None:
    authority = trustme.CA()
    old = authority.issue_cert("shop")
    new = authority.issue_cert("shop")
    certificate = replace_file(tmp_path / "client.crt", old.cert_chain_pems[0].bytes())
    key = replace_file(tmp_path / "client.key", old.private_key_pem.bytes())
    key.chmod(0o600)
    options = f"password={OLD_PASSWORD}&sslmode=require&sslcert={certificate}&sslkey={key}"

    async with open_engine(f"{with_driver(role.url, driver)}?{options}") as engine:

        async def reconnect() -> None:
            await engine.dispose()
            with permanent_errors(engine.url):
                async with engine.connect():
                    pass

        await reconnect()
        replace_file(certificate, new.cert_chain_pems[0].bytes())
        with pytest.raises((OperationalError, ConnectionError)):
            await reconnect()

        key.write_bytes(new.private_key_pem.bytes())
        await reconnect()


@pytest.mark.xdist_group("mysql")
async def test_the_password_of_mysql_rotates(
    mysql_server: MysqlServer, mysql_url: str, password_file: Path, local_broker: str, caplog: Log
) -> None:
    name = f"shop_{secrets.token_hex(4)}"
    mysql_server.execute(f"CREATE USER {name}@localhost IDENTIFIED BY '{OLD_PASSWORD}'")
    mysql_server.execute(f"GRANT ALL ON {make_url(mysql_url).database}.* TO {name}@localhost")
    account = Account(
        set_password=lambda password: mysql_server.execute(f"ALTER USER {name}@localhost IDENTIFIED BY '{password}'"),
        disconnect=lambda: mysql_server.disconnect(name),
    )
    database = f"{mysql_url.replace('root@', f'{name}@')}&password_file={password_file}"
    shop = Shop(broker=local_broker, database=database).handle_with("transaction")

    try:
        await shop.rotate(account, password_file, caplog, reporter="reliamq.consuming")
        with open_sync_engine(database) as engine, engine.connect() as connection:
            assert connection.scalar(text("SELECT current_user()")) == f"{name}@localhost"
    finally:
        mysql_server.execute(f"DROP USER {name}@localhost")


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        pytest.param("sqlite:///app.db?password_file=a", "SQLite has no passwords", id="file"),
        pytest.param("postgresql://u:s3cret@h/d?password_file=a", "'password' and 'password_file' are both", id="both"),
        pytest.param("mysql://u@h/d?password_file=a&credentials=a:b", "'password_file' and 'credentials'", id="two"),
        pytest.param("postgresql://u@h/d?password_file=a&password_file=b", "set more than once", id="twice"),
        pytest.param("postgresql://u@h/d?credentials=s3cret", "MODULE:FUNCTION", id="name"),
    ],
)
def test_a_url_that_names_its_credentials_incorrectly_is_refused(url: str, problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem) as raised, open_sync_engine(url):
        pass

    assert "s3cret" not in str(raised.value)
