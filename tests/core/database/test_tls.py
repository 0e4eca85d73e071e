"""A URL that asks for TLS gets TLS or an error, and credentials are never sent without it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import trustme
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from reliamq import ConfigurationError, outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.django.database_url import database_url
from tests.core.database.conftest import both_drivers
from tests.core.outbox.test_startup_errors import wait_for_closed_sockets
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.mysql import PORTS, MysqlServer, is_mariadb, run_mysql
from tests.support.servers.postgresql import run_postgresql
from tests.support.servers.proxy import Proxy

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("mysql")]
NO_TLS = "TLS is required, but the server does not offer it"
CIPHER = text("SHOW SESSION STATUS LIKE 'Ssl_cipher'")


@pytest.fixture(scope="module")
def plain_port() -> Iterator[int]:
    """The port of a MySQL server without TLS."""
    with run_mysql("--skip-ssl" if is_mariadb() else "--tls-version=") as server:
        yield server.port


@pytest.fixture
def authority(tmp_path: Path) -> Path:
    """The certificate of an authority that has signed nothing."""
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    return tmp_path / "ca.pem"


def django_url(port: int, **options: object) -> str:
    entry = {"NAME": "mysql", "USER": "root", "PASSWORD": "", "HOST": "127.0.0.1", "PORT": port, "OPTIONS": options}
    return str(database_url(SimpleNamespace(vendor="mysql", settings_dict=entry)))


async def assert_refused_by_both_drivers(url: str, reason: str) -> None:
    with pytest.raises((ConfigurationError, DBAPIError), match=reason), open_sync_engine(url) as engine:
        outbox.create_tables(engine)
    with pytest.raises((ConfigurationError, DBAPIError), match=reason):
        async with open_engine(url) as async_engine:
            await outbox.create_tables_async(async_engine)
    await wait_for_closed_sockets()


async def ciphers(url: str) -> list[str]:
    """Return the cipher of a connection of each driver; empty without TLS."""
    with open_sync_engine(url) as engine, engine.connect() as connection:
        found = [connection.execute(CIPHER).one()[1]]
    async with open_engine(url) as async_engine, async_engine.connect() as async_connection:
        found.append((await async_connection.execute(CIPHER)).one()[1])
    await wait_for_closed_sockets()
    return found


@pytest.mark.parametrize(
    "query",
    ["ssl=true", "ssl_ca={ca}", "ssl_check_hostname=false", "ssl_verify_identity=true", "read_default_file={file}"],
)
async def test_mysql_sends_nothing_to_a_server_without_tls(plain_port: int, authority: Path, query: str) -> None:
    option_file = authority.with_name("my.cnf")
    option_file.write_text(f"[client]\nssl-ca = {authority}\n")

    with Proxy(free_ports(1, PORTS)[0], plain_port) as proxy:
        url = f"mysql://root@127.0.0.1:{proxy.listen}/mysql?{query.format(ca=authority, file=option_file)}"
        await assert_refused_by_both_drivers(url, NO_TLS)

    assert proxy.bytes_down > 0
    assert proxy.bytes_up == 0


def test_a_server_without_tls_is_a_configuration_error_at_startup(plain_port: int) -> None:
    url = f"mysql+mysqldb://root@127.0.0.1:{plain_port}/mysql?ssl=true"
    with pytest.raises(ConfigurationError, match=NO_TLS), open_sync_engine(url) as engine:
        outbox.create_tables(engine)


@pytest.mark.parametrize("mode", ["REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY", None])
async def test_the_tls_options_of_django_are_enforced(plain_port: int, authority: Path, mode: str | None) -> None:
    await assert_refused_by_both_drivers(django_url(plain_port, ssl_mode=mode, ssl={"ca": str(authority)}), NO_TLS)


async def test_optional_tls_is_used_only_where_the_server_offers_it(plain_port: int, mysql_server: MysqlServer) -> None:
    tls_port = mysql_server.port

    assert await ciphers(django_url(plain_port, ssl_mode="PREFERRED")) == ["", ""]
    assert await ciphers(f"mysql://root@127.0.0.1:{plain_port}/mysql?ssl=false") == ["", ""]
    assert all(await ciphers(django_url(tls_port, ssl_mode="PREFERRED")))


@pytest.mark.parametrize("extra", ["", "&ssl_verify_cert=true", "&ssl_verify_identity=true"])
async def test_mysql_verifies_the_certificate(mysql_server: MysqlServer, authority: Path, extra: str) -> None:
    url = mysql_server.encrypted(mysql_server.url("mysql"))

    assert all(await ciphers(url + extra))
    await assert_refused_by_both_drivers(f"{url.partition('?')[0]}?ssl_ca={authority}{extra}", "2003")


@pytest.fixture(scope="module")
def postgresql_ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int, Path]]:
    """The ports of a server with TLS and of one without, and the certificate of the authority."""
    encrypted, plain = free_ports(2, PORTS)
    signer = trustme.CA()
    root = tmp_path_factory.mktemp("tls") / "root.pem"
    signer.cert_pem.write_to_path(root)
    with (
        run_postgresql(port=encrypted, certificate=certificate_with_key(signer)),
        run_postgresql(port=plain),
    ):
        yield encrypted, plain, root


@both_drivers
@pytest.mark.full("postgresql")
async def test_the_tls_parameters_of_postgresql_reach_the_driver(
    postgresql_ports: tuple[int, int, Path], authority: Path, driver: str
) -> None:
    encrypted, plain, root = postgresql_ports

    async def is_encrypted(hosts: str, query: str) -> bool:
        url = f"postgresql+{driver}://postgres@{hosts}/postgres?{query}"
        try:
            async with open_engine(url) as engine, engine.connect() as connection:
                return bool(await connection.scalar(text("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()")))
        finally:
            await wait_for_closed_sockets()

    assert await is_encrypted(f"127.0.0.1:{encrypted}", f"sslmode=verify-full&sslrootcert={root}")
    assert await is_encrypted(f"127.0.0.1:{plain},127.0.0.1:{encrypted}", "sslmode=require")
    for port, query in [
        (plain, "sslmode=require"),
        (plain, "gssencmode=require"),
        (plain, "channel_binding=require"),
        (encrypted, f"sslmode=verify-ca&sslrootcert={authority}"),
    ]:
        with pytest.raises((ConfigurationError, DBAPIError, OSError), match=r"(?i)SSL|GSS|channel.binding"):
            await is_encrypted(f"127.0.0.1:{port}", query)
