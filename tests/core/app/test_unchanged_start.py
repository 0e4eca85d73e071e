"""What an application that has run before asks of its database and of Redis when it opens again."""

from __future__ import annotations

import uuid
from datetime import timedelta

import psycopg
import pytest
from pydantic import BaseModel
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings
from reliamq.spi import ConfigurationError
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql
from tests.support.servers.round_trips import CountingProxy, RoundTrips
from tests.support.tenants import sql

pytestmark = pytest.mark.anyio

CREATION_LOCK = 7236832001


class Order(BaseModel):
    number: int


async def handle(order: Order, session: AsyncSession) -> None:
    pass


async def open_once(broker: str, database: str, topics: list[str]) -> None:
    settings = Settings(broker=broker, database=database, outbox={"keep": timedelta(hours=1)})
    app = Reliamq(settings)
    for name in topics:
        app.handler(app.topic(name, Order), group="books", effects="transaction")(handle)

    async with app:
        pass


@pytest.fixture
def broker(tmp_path) -> str:
    return f"embedded:///{tmp_path}/broker.db"


def new_topics(count: int) -> list[str]:
    return [f"orders-{uuid.uuid4().hex}" for _ in range(count)]


async def test_it_makes_few_requests_to_postgresql(broker: str) -> None:
    """The count includes two connections: one for opening, and one for the records that are updated at closing."""
    names = new_topics(30)
    port, proxied = free_ports(2, PORTS)
    counts = RoundTrips()

    with run_postgresql(port=port) as server, server.fresh_database() as url:
        await open_once(broker, url, names)
        with CountingProxy(proxied, port, counts):
            await open_once(broker, url.replace(f":{port}/", f":{proxied}/"), names)

    assert counts.requests <= 50


@pytest.mark.xdist_group("redis")
async def test_its_round_trips_to_redis_are_shared_by_the_topics(postgresql_url: str, redis) -> None:
    names = new_topics(30)
    await open_once(redis.url, postgresql_url, names)
    ports = redis.ports[redis.primary]
    counts = RoundTrips()

    with CountingProxy(ports.proxied, ports.plain, counts) as proxy:
        proxy.delay(0.005)
        await open_once(redis.proxied_url, postgresql_url, names)

    assert counts.sequential <= 60


async def test_it_does_not_wait_for_a_process_that_creates_tables(postgresql_url: str, broker: str) -> None:
    names = new_topics(1)
    await open_once(broker, postgresql_url, names)
    impatient = make_url(postgresql_url).update_query_dict({"options": "-c lock_timeout=100"}).render_as_string()

    with psycopg.connect(postgresql_url) as other:
        other.execute(f"SELECT pg_advisory_xact_lock({CREATION_LOCK})")
        await open_once(broker, impatient, names)

        await sql(postgresql_url, "DROP TABLE reliamq_outbox_sent")
        with pytest.raises(Exception, match="lock timeout"):
            await open_once(broker, impatient, names)


@pytest.mark.parametrize(
    ("damage", "table", "rows"),
    [
        ("DROP TABLE reliamq_processed", "reliamq_processed", 0),
        ("DROP TABLE reliamq_outbox_later", "reliamq_outbox_later", 0),
        ("DROP TABLE reliamq_history_event", "reliamq_history_event", 0),
        ("DELETE FROM reliamq_outbox_replay", "reliamq_outbox_replay", 1),
        ("DELETE FROM reliamq_outbox_lease WHERE bucket = 3", "reliamq_outbox_lease WHERE bucket = 3", 1),
    ],
)
async def test_it_recreates_a_missing_table_or_row(
    postgresql_url: str, broker: str, damage: str, table: str, rows: int
) -> None:
    names = new_topics(1)
    await open_once(broker, postgresql_url, names)
    await sql(postgresql_url, damage)

    await open_once(broker, postgresql_url, names)

    with psycopg.connect(postgresql_url) as connection:
        assert connection.execute(f"SELECT count(*) FROM {table}").fetchone() == (rows,)


@pytest.mark.parametrize(
    ("damage", "missing"),
    [
        ("ALTER TABLE reliamq_outbox DROP COLUMN attempts", "column reliamq_outbox.attempts"),
        (
            "ALTER TABLE reliamq_processed DROP CONSTRAINT reliamq_processed_pkey",
            "the primary key .* reliamq_processed",
        ),
    ],
)
async def test_it_refuses_an_incomplete_table(postgresql_url: str, broker: str, damage: str, missing: str) -> None:
    names = new_topics(1)
    await open_once(broker, postgresql_url, names)
    await sql(postgresql_url, damage)

    with pytest.raises(ConfigurationError, match=f"the database lacks {missing}"):
        await open_once(broker, postgresql_url, names)
