"""The commands and the program of the guide, with tenants and in separate processes."""

from __future__ import annotations

import json
import random
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from tests.core.tenancy.test_tenants import BOOKINGS, Hotel, in_schemas
from tests.integrations.cli import RELIAMQ
from tests.support.docs import python, reliamq, running, titled
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
APP = ("--app", "hotel:app")
HOTEL = """
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from reliamq import Reliamq, Tenant

class Order(BaseModel):
    account: str = "a"
    number: int

app = Reliamq(tenants=lambda: {tenants})
orders = app.topic("orders", Order, key=lambda order: order.account)

@app.handler(orders, group="books", effects="transaction")
async def book(order: Order, session: AsyncSession) -> None:
    await session.execute(text("INSERT INTO bookings VALUES (:number)"), dict(number=order.number))
"""
PLACE = """
import asyncio
from reliamq.database import open_engine
from tenants import Order, app, orders, place

async def main():
    async with app, open_engine(app.settings.database) as engine:
        await place(engine, "acme", 5)
        await orders.publish(Order(amount=7), tenant="bolt")

asyncio.run(main())
"""
PARKED = """INSERT INTO shop_outbox (message_id, attempts, available_at, parked_at, created_at, bucket, topic, type,
source, time, content_type, body)
VALUES ('1', 10, 0, 1, 1, 0, 'orders', 'Order', 's', '2026-01-01T00:00:00+00:00', '', x'')"""


@pytest.mark.full
def test_the_commands_change_the_named_tenant_and_report_all_tenants(tmp_path: Path) -> None:
    files = {"acme": "acme.db", "bolt": "bolt.db", "cleo": "missing/cleo.db"}
    tenants = f"[Tenant(name, database='sqlite:///' + file) for name, file in {files}.items()]"
    (tmp_path / "hotel.py").write_text(HOTEL.format(tenants=tenants))
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n[tables]\nprefix = "shop_"\n')
    (tmp_path / "orders.jsonl").write_text('{"number": 1}\n')
    publish = ("publish", "orders", "--file", "orders.jsonl", *APP, "--tenant")
    assert [reliamq(tmp_path, *publish, name).returncode for name in ("acme", "unknown")] == [0, 2]
    for name in ("acme", "bolt"):
        with closing(sqlite3.connect(tmp_path / files[name])) as connection, connection:
            connection.execute(PARKED)

    unnamed = reliamq(tmp_path, "outbox", "purge", "--all", "--yes", *APP)
    requeued = reliamq(tmp_path, "outbox", "requeue", "1", *APP, "--tenant", "acme")
    outboxes = reliamq(tmp_path, "outbox", "status", *APP)
    status = reliamq(tmp_path, "status", "hotel:app", "--json", "--max-age", "1h")
    audit = reliamq(tmp_path, "audit", "hotel:app")

    assert (unnamed.returncode, "--tenant" in unnamed.stderr) == (2, True)
    assert requeued.stdout == "1 requeued\n"
    assert [line[:15] for line in outboxes.stdout.splitlines()] == [
        "acme: 1 pending",
        "bolt: 0 pending",
        "cleo: unknown: ",
    ]
    assert (outboxes.returncode, status.returncode) == (2, 1)
    found = json.loads(status.stdout)
    assert (found["outbox"]["waiting"], found["tenants"]["bolt"]["parked"], [*found["tenants"]["cleo"]]) == (
        1,
        1,
        ["error"],
    )
    assert "tenant 'acme': the oldest row" in status.stderr
    assert "cleo.db" in audit.stdout


@pytest.mark.soak
async def test_the_program_of_the_guide_books_for_each_tenant(postgresql_url: str, tmp_path: Path) -> None:
    bolt = f"sqlite:///{tmp_path}/bolt.db"
    (tmp_path / "tenants.py").write_text(titled("guides/multi-tenancy.md", "tenants.py"))
    (tmp_path / "reliamq.toml").write_text(f'broker = "embedded:///broker.db"\ndatabase = "{postgresql_url}"\n')
    await sql(postgresql_url, "CREATE SCHEMA acme", "SET LOCAL search_path = acme", BOOKINGS)
    await sql(bolt, BOOKINGS)

    async def are_booked() -> bool:
        acme_bookings = await sql(postgresql_url, "SELECT * FROM acme.bookings")
        return (acme_bookings, await sql(bolt, "SELECT * FROM bookings")) == ([5], [7])

    python(tmp_path, "-c", PLACE)
    with running(tmp_path, "relay", "tenants:app"), running(tmp_path, "run", "tenants:app"):
        await eventually(are_booked)


@pytest.mark.soak
async def test_every_order_of_every_tenant_is_booked_once_and_in_order_through_kills_of_the_relay(
    postgresql_url: str, tmp_path: Path
) -> None:
    tenants = await in_schemas(postgresql_url, [f"t{number}" for number in range(5)])
    hotel = Hotel(postgresql_url, *tenants)
    placed = 0
    (tmp_path / "hotel.py").write_text(HOTEL.format(tenants=tenants))
    (tmp_path / "reliamq.toml").write_text(
        f'broker = "embedded:///broker.db"\ndatabase = "{postgresql_url}"\n[relay]\nlease = "2s"\nbatch = 2\n'
    )
    await hotel.app.create_tables()

    async def count(table: str) -> int:
        counts = " + ".join(f'(SELECT count(*) FROM "{tenant.schema}".{table})' for tenant in tenants)
        return int((await sql(postgresql_url, f"SELECT {counts}"))[0])

    async def has_fewer_rows(than: int) -> bool:
        return await count("reliamq_outbox") < than

    async def all_are_booked() -> bool:
        return await count("bookings") >= placed * len(tenants) and await has_fewer_rows(1)

    with running(tmp_path, "run", "hotel:app"):
        for _ in range(5):
            for tenant in tenants:
                await hotel.place(tenant, *range(placed, placed + 30))
            placed = placed + 30
            waiting = await count("reliamq_outbox")
            command = [*RELIAMQ, "relay", "hotel:app"]
            async with await anyio.open_process(command, cwd=tmp_path, stderr=subprocess.DEVNULL) as relay:
                try:
                    await eventually(lambda: has_fewer_rows(waiting))  # noqa: B023  # it is used at once
                    await anyio.sleep(random.uniform(0, 0.1))
                finally:
                    relay.kill()
        with running(tmp_path, "relay", "hotel:app"):
            await eventually(all_are_booked, seconds=120)

    for tenant in tenants:
        assert await hotel.column(tenant, "number", "bookings ORDER BY xmin::text::bigint") == list(range(placed))
