"""PostgreSQL as the broker: tables and permissions, TLS, standbys, connections, and notifications."""

from __future__ import annotations

import logging
import re
import socket
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from pathlib import Path

import anyio
import asyncpg
import pytest
import trustme
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, outbox
from reliamq.backends import open_backend
from reliamq.database import open_engine, open_sync_engine
from reliamq.parts.pause import until_reached
from reliamq.spi import ConfigurationError, Confirmation, Durability, DurabilityError, InDoubt, NotPermitted, Severity
from reliamq.testing.harness import Stage, bodies
from reliamq_postgresql.tables import create_tables, metadata
from tests import ROOT
from tests.support.broker_app import running_worker
from tests.support.fixtures.postgresql import PostgresqlBroker
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.postgresql import PORTS, postgresql_15, run_postgresql, run_standby
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]
PAGE = ROOT / "docs" / "brokers/postgresql.md"
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


class Order(BaseModel):
    number: int


def stage_on(url: str, **settings: object) -> Stage:
    return Stage(lambda: open_backend(url, {"postgresql": settings}))


@asynccontextmanager
async def connected(url: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()


async def check_works(url: str) -> None:
    stage = stage_on(url)
    async with stage.member_for(stage.message(b"it works")) as consumer:
        assert bodies(await consumer.handle(1)) == [b"it works"]


@pytest.mark.xdist_group("postgresql")
async def test_one_url_is_database_and_broker_for_outbox_relay_and_handler(postgresql: PostgresqlBroker) -> None:
    url = postgresql.url.replace("://", "+psycopg://") + "?connect_timeout=5"
    app = Reliamq(Settings(broker=url, database=url))
    stop = anyio.Event()
    seen = []
    orders = app.topic("one.url", Order)

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None:
        seen.append(order.number)

    async with app, open_engine(url) as engine, running_worker(app), anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, orders, Order(number=7))
        await eventually(lambda: seen == [7])
        assert await app.audit() == []
        stop.set()


async def test_the_tables_created_at_startup_match_the_alembic_metadata(postgresql_url: str) -> None:
    async with anyio.create_task_group() as tasks:
        for _ in range(5):
            tasks.start_soon(stage_on(postgresql_url).declare)

    with open_sync_engine(postgresql_url) as engine, engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []


async def test_a_restricted_user_gets_a_clear_error_and_needs_only_the_documented_permissions(
    postgresql_url: str,
) -> None:
    role = f"shop_{uuid.uuid4().hex}"  # roles belong to the shared server
    (grant,) = re.findall(r"GRANT .*?;", PAGE.read_text(), re.DOTALL)
    limited = postgresql_url.replace("postgres@", f"{role}@")

    async with connected(postgresql_url) as owner:
        await owner.execute(f"CREATE ROLE {role} LOGIN")
        with pytest.raises(NotPermitted, match="permission denied for schema"):
            await check_works(limited)

        with open_sync_engine(postgresql_url) as engine:
            create_tables(engine)
        await owner.execute(grant.replace("shop", role))
        await check_works(limited)

        stage = Stage(lambda: open_backend(limited))
        await stage.declare("g", "h")
        await stage.backend.delete_group(stage.topic, "g")
        assert (await stage.backend.list_groups([stage.topic]))[stage.topic].names == {"h"}
        assert await stage.backend.read_identity() == await open_backend(postgresql_url).read_identity()


@pytest.mark.full
async def test_tls_and_passwords_come_from_the_url_and_no_error_shows_the_password(tmp_path: Path) -> None:
    authority = trustme.CA()
    (port,) = free_ports(1, PORTS)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    access = "hostssl all shop 127.0.0.1/32 scram-sha-256\nhost all shop 127.0.0.1/32 reject"
    with run_postgresql(postgresql_15, port=port, access=access, certificate=certificate_with_key(authority)) as server:
        async with connected(server.url("postgres")) as owner:
            await owner.execute("CREATE ROLE shop SUPERUSER LOGIN PASSWORD 's/cret'")
        url = f"postgres://shop:s%2Fcret@127.0.0.1:{port}/postgres?sslmode=verify-full&sslrootcert={tmp_path}/ca.pem"
        await check_works(url)

        for old, new, expected in (
            ("ca.pem", "other.pem", "certificate verify failed"),
            ("ca.pem", "none.pem", "No such file"),
            ("cret", "crets", "password authentication failed"),
            ("/postgres?", "/nowhere?", '"nowhere" does not exist'),
            ("?", "?share=2&", 'unrecognized configuration parameter "share"'),
            ("?", "?shares=3&", "shares: Input should be"),
            ("%2F", "/", "percent-encode"),
        ):
            with pytest.raises(ConfigurationError, match=expected) as raised:
                await check_works(url.replace(old, new))
            assert "cret" not in str(raised.value)


async def test_the_audit_reports_unsafe_settings_and_prevents_startup(postgresql_url: str) -> None:
    stage = stage_on(postgresql_url)
    await stage.declare()
    async with connected(postgresql_url) as owner, stage.backend.storage() as storage:
        await owner.execute("ALTER TABLE reliamq_record SET UNLOGGED")
        findings = await storage.audit([stage.spec(durability=Durability.REPLICATED)])

    unsafe = {finding.setting: finding.found for finding in findings if finding.severity is Severity.LOSES}
    assert unsafe == {"fsync": "off", "unlogged tables": "reliamq_record", "synchronous_standby_names": "empty"}
    app = Reliamq(Settings(broker=postgresql_url))
    app.topic("orders", Order)
    with pytest.raises(DurabilityError, match="fsync"):
        await app.__aenter__()


@pytest.mark.full
async def test_nothing_is_confirmed_that_a_synchronous_standby_lacks_even_if_the_wait_is_cancelled() -> None:
    ports = free_ports(2, PORTS)
    with (
        run_postgresql(port=ports[0], synchronous_commit="off", client_min_messages="error") as primary,
        run_standby(primary, port=ports[1]) as standby,
    ):
        primary.wait_for_standbys()
        stage = stage_on(primary.url("postgres"))
        await stage.declare()
        async with stage.backend.storage() as storage:
            assert {finding.setting for finding in await storage.audit([stage.spec()])} == {"fsync"}
        await stage.publish(stage.message())
        standby.process.stop()

        async def cancel_the_wait() -> None:
            async with connected(primary.url("postgres")) as owner:
                await eventually(lambda: owner.fetch(f"SELECT pg_cancel_backend(pid) {WAITING}"))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(cancel_the_wait)
            (outcome,) = await stage.send(stage.message())
        assert (type(outcome), "standby may lack it" in outcome.detail) == (InDoubt, True)

        (outcome,) = await stage.send(stage.message(), within=timedelta(seconds=0.3))
        assert isinstance(outcome, InDoubt)
        async with connected(primary.url("postgres")) as owner:  # no abandoned session keeps a lock
            await eventually(lambda: owner.fetchval(f"SELECT count(*) = 0 {WAITING}"))


@pytest.mark.full
async def test_after_a_failover_that_lost_messages_a_worker_skips_no_new_one() -> None:
    ports = free_ports(2, PORTS)
    with run_postgresql(port=ports[0]) as primary:
        stage = stage_on(f"postgresql://postgres@127.0.0.1:{ports[1]},127.0.0.1:{ports[0]}/postgres", partitions=1)
        await stage.declare()
        with run_standby(primary, port=ports[1]) as standby:
            standby.process.stop()
            async with stage.member_for(*stage.numbered(20)) as consumer:
                await consumer.handle(20)
                primary.process.stop()
                standby.process.start()
                standby.promote()
                await stage.publish(stage.message(b"new"))

                deliveries = await eventually(lambda: until_reached(consumer.receive, "a test", logging.getLogger()))
    assert bodies(deliveries) == [b"new"]


async def test_a_process_shares_its_connections_and_consumers_send_no_notifications(postgresql_url: str) -> None:
    backend = open_backend(postgresql_url, {"postgresql": {"connections": 2}})
    notified = []
    stage = Stage(lambda: backend)
    await stage.declare(*"abcdef")
    async with connected(postgresql_url) as owner, AsyncExitStack() as stack:
        await owner.add_listener("reliamq_broker", lambda *notification: notified.append(notification[-1].split()[0]))
        consumers = [await stack.enter_async_context(stage.member(group)) for group in "abcdef"]
        await stage.publish(stage.message())
        for consumer in consumers:
            await consumer.handle(1)

        others = "SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL"
        assert await owner.fetchval(others) == 3
        assert notified == [stage.topic] * 2  # with and without the end positions


async def test_a_publisher_does_not_wait_for_the_commit_of_another_partition(postgresql_url: str) -> None:
    stage = stage_on(postgresql_url)
    await stage.declare()
    await stage.publish(stage.message(key=b"locked"))
    async with connected(postgresql_url) as other, other.transaction(), stage.backend.publisher() as publisher:
        await other.execute("SELECT FROM reliamq_share FOR UPDATE")
        (free,) = await publisher.send([stage.message(key=b"free")], deadline=time.monotonic() + TIMEOUT_SECONDS)
        (locked,) = await publisher.send([stage.message(key=b"locked")], deadline=time.monotonic() + 0.2)

    assert (type(free), type(locked)) == (Confirmation, InDoubt)


@pytest.mark.full
async def test_every_usual_spelling_of_a_url_reaches_the_server() -> None:
    port, closed = free_ports(2, PORTS)
    with run_postgresql(port=port, access="host all shop 127.0.0.1/32 scram-sha-256") as server:
        async with connected(server.url("postgres")) as owner:
            await owner.execute("CREATE ROLE shop SUPERUSER LOGIN PASSWORD 'p@ss:w+rd'")
        for url in (
            f"postgresql://shop:p@ss:w+rd@127.0.0.1:{port}/postgres",
            f"postgresql://postgres@127.0.0.1:{closed}, 127.0.0.1:{port}/postgres?gssencmode=disable",
            f"postgresql+asyncpg://postgres@127.0.0.1/postgres?port={port}&ssl=disable",
            f"postgresql://postgres@/postgres?host=127.0.0.1:{port}&host=127.0.0.1:{closed}",
            f"postgresql:///postgres?host=127.0.0.1&port={port}&user=postgres",
        ):
            await check_works(url)


@pytest.mark.full
async def test_an_unresponsive_first_host_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq_postgresql.pool.CONNECT_SECONDS", 2)
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server, socket.create_server(("127.0.0.1", 0)) as silent:
        await check_works(server.url("postgres").replace("@", f"@127.0.0.1:{silent.getsockname()[1]},"))
