"""The PostgreSQL broker during network failures."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, outbox
from reliamq.database import open_engine
from reliamq.spi import Confirmation
from tests.backends.postgresql.test_postgresql import Order, connected, stage_on
from tests.backends.postgresql.test_server_settings import on_each_message, set_default
from tests.support.broker_app import running_worker
from tests.support.fixtures.postgresql import PostgresqlBroker
from tests.support.servers.cluster import free_ports
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.postgresql import PORTS
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("postgresql")]
RETRIES = 4
WAITING_FOR_LOCK = (
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
)


@pytest.fixture
def tcp_url(postgresql: PostgresqlBroker) -> str:
    return postgresql.url


@contextmanager
def proxied(url: str) -> Iterator[tuple[Proxy, str]]:
    (port,) = free_ports(1, PORTS)
    target = urlsplit(url).port
    with Proxy(port, target) as proxy:
        yield proxy, url.replace(f":{target}", f":{port}")


@pytest.mark.full
async def test_retries_during_an_outage_do_not_flood_the_log(tcp_url: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "reliamq")
    texts = ["cannot receive messages", "rows are still pending"]

    def levels(text: str) -> list[int]:
        return [record.levelno for record in caplog.records if text in record.getMessage()]

    with proxied(tcp_url) as (proxy, url):
        app = Reliamq(Settings(broker=url, database=tcp_url))
        orders = app.topic("orders", Order)
        stop = anyio.Event()
        handled = []

        @app.handler(orders, group="g", effects="repeatable")
        async def handle(order: Order) -> None:
            handled.append(order.number)

        async with app, open_engine(tcp_url) as engine, running_worker(app), anyio.create_task_group() as tasks:

            async def place(number: int) -> None:
                async with AsyncSession(engine) as session, session.begin():
                    outbox.add(session, orders, Order(number=number))

            tasks.start_soon(app.run_relay, stop)
            await place(1)
            await eventually(lambda: 1 in handled)

            proxy.refuse()
            await place(2)
            await eventually(lambda: all(len(levels(text)) >= RETRIES for text in texts))

            proxy.heal()
            await eventually(lambda: 2 in handled)
            stop.set()

    for text in texts:
        assert levels(text)[0] == logging.WARNING
        assert levels(text)[:RETRIES].count(logging.WARNING) <= 2


@pytest.mark.full
async def test_a_publisher_that_is_cut_off_in_a_transaction_does_not_block_other_publishers(
    postgresql_url: str,
) -> None:
    """Behind a pooler, a stricter default isolation level requires a separate COMMIT."""
    healthy = stage_on(postgresql_url)
    await healthy.declare()
    await set_default(postgresql_url, "default_transaction_isolation = 'serializable'")
    await on_each_message(postgresql_url, "PERFORM pg_advisory_xact_lock(1)")

    with run_pgbouncer(postgresql_url) as pooled_url, proxied(pooled_url) as (proxy, url):
        cut_off = stage_on(url)
        cut_off.topic = healthy.topic

        async with connected(postgresql_url) as admin, anyio.create_task_group() as tasks:
            await admin.execute("SELECT pg_advisory_lock(1)")
            tasks.start_soon(cut_off.send, cut_off.message(key=b"k"))
            await eventually(lambda: admin.fetchval(WAITING_FOR_LOCK))

            proxy.blackhole()
            await admin.execute("SELECT pg_advisory_unlock(1)")
            (outcome,) = await healthy.send(healthy.message(key=b"k"))
            tasks.cancel_scope.cancel()

    assert isinstance(outcome, Confirmation)


async def test_the_server_ends_the_sessions_of_a_client_that_has_vanished(tcp_url: str) -> None:
    stage = stage_on(tcp_url)
    await stage.declare()
    await set_default(tcp_url, "tcp_keepalives_count = 2")
    settings = "current_setting('tcp_keepalives_idle') || ' ' || current_setting('tcp_keepalives_count')"
    await on_each_message(tcp_url, f"NEW.body = convert_to({settings}, 'UTF8')")

    async with stage.member_for(stage.message()) as consumer:
        (delivery,) = await consumer.handle(1)

    assert delivery.message.body == b"10 2"
