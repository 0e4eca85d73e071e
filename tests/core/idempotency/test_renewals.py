"""A processed id outlasts the sent row of its latest duplicate, so that a repair does not apply the message again."""

from datetime import timedelta

import asyncpg
import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch
from tests.core.history.reconciling import Order, Service, counts_of
from tests.support.databases import database_url
from tests.support.jobs import run_job
from tests.support.tenants import sql

pytestmark = pytest.mark.anyio

DAY = 86_400
POSTGRESQL = pytest.mark.full("postgresql")
MYSQL = [pytest.mark.full("mysql"), pytest.mark.xdist_group("mysql")]


def add_handler(shop, connection_class):
    def handle(orders: list[Order], connection: connection_class) -> None:
        shop.effects += orders

    async def handle_async(orders: list[Order], connection: connection_class) -> None:
        shop.effects += orders

    if connection_class is None:
        shop.handle("billing", effects="lease")
    else:
        function = handle if connection_class in (Session, psycopg.Connection) else handle_async
        shop.app.handler(shop.orders, group="billing", effects="transaction", batch=Batch(10))(function)


async def let_days_pass(shop, days, table):
    """Age the database, and delete what has expired. Without recent traffic, no id would expire."""
    await shop.age(days * DAY)
    await sql(
        shop.database,
        f"UPDATE reliamq_lease SET expires_at = expires_at - {days * DAY}",
        f"UPDATE {table} SET expires_at = expires_at + {days * DAY - 7200} WHERE message_id = 'traffic'",
    )
    async with shop.running(shop.app.run_worker):
        await run_job(shop.app, "lease-cleaning" if table == "reliamq_lease" else "inbox-cleaning")


@pytest.mark.parametrize(
    ("driver", "connection_class"),
    [
        ("sqlite", AsyncSession),
        pytest.param("sqlite", None, marks=pytest.mark.full),
        pytest.param("psycopg", Session, marks=POSTGRESQL),
        pytest.param("psycopg", None, marks=POSTGRESQL),
        pytest.param("asyncpg", AsyncSession, marks=POSTGRESQL),
        pytest.param("psycopg", psycopg.Connection, marks=POSTGRESQL),
        pytest.param("asyncpg", asyncpg.Connection, marks=POSTGRESQL),
        pytest.param("aiomysql", AsyncSession, marks=MYSQL),
        pytest.param("aiomysql", None, marks=MYSQL),
    ],
)
async def test_a_repair_does_not_apply_a_repeated_id_again(driver, connection_class, request, tmp_path):
    shop = Service(tmp_path, database=database_url(request, driver, tmp_path), outbox={"keep": "3d"})
    table = "reliamq_lease" if connection_class is None else "reliamq_processed"
    add_handler(shop, connection_class)
    await shop.send(["webhook", "once", "traffic"])
    await shop.work()

    for days in (0.25, 12):
        await let_days_pass(shop, days, table)
        await sql(shop.database, "DELETE FROM reliamq_outbox_sent")
        shop.lose("webhook")  # its retention on the broker has ended too
        await shop.send(["webhook"])
        await shop.work()

    await let_days_pass(shop, 2.5, table)
    assert counts_of(await shop.app.reconcile(since=timedelta(days=3), repair=True)) == {"handled": 1}
    assert len(shop.effects) == 3
    assert set(await sql(shop.database, f"SELECT message_id FROM {table}")) == {"webhook", "traffic"}

    await let_days_pass(shop, 12, table)
    assert await sql(shop.database, f"SELECT message_id FROM {table}") == ["traffic"]
