"""Runs the README's application in a subprocess, which adds, relays and handles orders."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.docs import PAYMENTS_TABLE, quickstart
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

DRIVER = """
import sys

import anyio
import orders
from sqlalchemy import inspect, text
from sqlalchemy.ext.asyncio import AsyncSession
from reliamq.database import open_engine

COUNT = int(sys.argv[1])
CREATE_TABLE = sys.argv[2]
ACCOUNTS = 4

async def add(engine, account):
    for number in range(COUNT // ACCOUNTS):
        async with AsyncSession(engine) as session, session.begin():
            order = orders.OrderPlaced(order=number, account=f"account {account}", amount=number)
            await orders.place_order(session, order)

async def prepare(engine):
    async with engine.begin() as connection:
        if not await connection.run_sync(lambda plain: inspect(plain).has_table("payments")):
            await connection.execute(text(CREATE_TABLE))
        await connection.execute(text("DELETE FROM payments"))

async def payments(engine):
    async with engine.connect() as connection:
        return (await connection.execute(text("SELECT account, amount FROM payments"))).all()

handled = []

@orders.app.middleware
async def record(delivery, call_next):
    await call_next()
    handled.append(orders.OrderPlaced.model_validate_json(delivery.message.body))

async def main():
    stop = anyio.Event()
    async with orders.app as app, open_engine(app.settings.database) as engine:
        await prepare(engine)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_relay, stop)
            tasks.start_soon(app.run_worker, stop)
            async with anyio.create_task_group() as writers:
                for account in range(ACCOUNTS):
                    writers.start_soon(add, engine, account)
            while len(handled) < COUNT:
                await anyio.sleep(0.02)
            stop.set()
        assert sorted(await payments(engine)) == sorted((order.account, order.amount) for order in handled)
    for order in handled:
        print(order.account, "pays", order.amount)

anyio.run(main)
"""


def configure(folder: Path, url: str) -> None:
    """Put the application into a folder, with settings that name the database."""
    (folder / "orders.py").write_text(quickstart())
    (folder / "reliamq.toml").write_text(f'broker = "embedded:///broker.db"\ndatabase = "{url}"\n')


def run_readme(folder: Path, url: str, *, orders: int = 40) -> None:
    """Run the application, and check that it handles each order once, and each account's orders in order."""
    configure(folder, url)
    (folder / "driver.py").write_text(DRIVER)
    command = [sys.executable, "driver.py", str(orders), PAYMENTS_TABLE]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)
    assert result.returncode == 0, result.stderr
    handled = result.stdout.splitlines()
    for account in range(4):
        of_account = [line for line in handled if line.startswith(f"account {account} ")]
        assert of_account == [f"account {account} pays {number}" for number in range(orders // 4)]
