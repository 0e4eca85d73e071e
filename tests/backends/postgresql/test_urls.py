"""URLs of the PostgreSQL broker: security parameters that asyncpg lacks, and lists of hosts."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.spi import ConfigurationError
from tests.backends.postgresql.test_postgresql import check_works, connected, stage_on
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
URL = "postgresql://shop:secret@db/shop"  # open_backend does not connect
UNSUPPORTED = [
    ("gssencmode", "PGGSSENCMODE", "require"),
    ("channel_binding", "PGCHANNELBINDING", "require"),
    ("require_auth", "PGREQUIREAUTH", "scram-sha-256"),
    ("requirepeer", "PGREQUIREPEER", "postgres"),
    ("requiressl", "PGREQUIRESSL", "1"),
    ("sslcertmode", "PGSSLCERTMODE", "require"),
    ("sslcrldir", "PGSSLCRLDIR", "revoked"),
    ("sslrootcert", "PGSSLROOTCERT", "system"),
]


@pytest.mark.parametrize(("name", "variable", "value"), UNSUPPORTED)
def test_a_security_parameter_that_cannot_be_enforced_is_refused_before_connecting(
    name: str, variable: str, value: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with pytest.raises(ConfigurationError, match=f"{name}={value}") as raised:
        open_backend(f"{URL}?{name}={value}")
    assert "secret" not in str(raised.value)

    (tmp_path / "services").write_text(f"[shop]\n{name}={value}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    with pytest.raises(ConfigurationError, match=f"{name}={value}.*service 'shop'"):
        open_backend(f"{URL}?service=shop")

    monkeypatch.setenv(variable, value)
    with pytest.raises(ConfigurationError, match=variable):
        open_backend(URL)


def test_contradicting_tls_modes_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="'ssl' and 'sslmode'"):
        open_backend(f"{URL}?ssl=verify-full&sslmode=prefer")


def test_a_service_in_the_environment_is_refused_if_its_tls_settings_would_be_ignored(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "services").write_text("[shop]\nsslmode=verify-full\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setenv("PGSERVICE", "shop")

    with pytest.raises(ConfigurationError, match="service=shop"):
        open_backend(URL)


async def test_optional_security_parameters_are_accepted_and_override_the_environment(
    postgresql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("PGGSSENCMODE", "require")
        await check_works(f"{postgresql_url}&gssencmode=prefer&channel_binding=prefer&sslcertmode=allow")


@pytest.mark.full
async def test_each_host_keeps_its_port_when_a_silent_host_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq_postgresql.pool.CONNECT_SECONDS", 2)
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server, socket.create_server(("127.0.0.1", 0)) as silent:
        ports = f"{silent.getsockname()[1]},{server.port}"
        await stage_on(f"postgresql://postgres@/postgres?host=127.0.0.1,127.0.0.1&port={ports}").declare()


@pytest.mark.full
async def test_a_host_without_free_connections_is_skipped() -> None:
    ports = free_ports(2, PORTS)
    with run_postgresql(port=ports[0]) as full, run_postgresql(port=ports[1]) as free:
        async with connected(full.url("postgres")) as admin:
            await admin.execute("CREATE ROLE shop LOGIN CONNECTION LIMIT 0")
        async with connected(free.url("postgres")) as admin:
            await admin.execute("CREATE ROLE shop LOGIN SUPERUSER")

        await stage_on(f"postgresql://shop@127.0.0.1:{ports[0]},127.0.0.1:{ports[1]}/postgres").declare()


@pytest.mark.full
async def test_all_connections_leave_a_host_that_went_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    port, proxy_port = free_ports(2, PORTS)
    listeners = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'LISTEN%'"

    with run_postgresql(port=port) as server, Proxy(proxy_port, port) as proxy:
        stage = stage_on(f"postgresql://postgres@127.0.0.1:{proxy_port},127.0.0.1:{port}/postgres", partitions=1)
        async with stage.member_for(stage.message()) as consumer, connected(server.url("postgres")) as admin:
            await consumer.handle(1)
            began = await admin.fetchval("SELECT now()")
            # Only now, because a busy machine may need longer to create the tables
            monkeypatch.setattr("reliamq_postgresql.pool.CONNECT_SECONDS", 2)
            monkeypatch.setattr("reliamq_postgresql.pool.STATEMENT_SECONDS", 2)
            proxy.blackhole()

            # The listening connection sends nothing, so it cannot notice by itself that the host is gone
            await eventually(lambda: admin.fetchval(f"{listeners} AND backend_start > $1", began))
