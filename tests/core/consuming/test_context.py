"""Context variables that are set during one attempt are not visible in another."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch, Delivery, Reliamq
from reliamq.testing import run
from tests.core.consuming.conftest import (
    THREE_ATTEMPTS,
)
from tests.support.local_app import Order, working
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
current_user: ContextVar[str] = ContextVar("current_user", default="unset")

DJANGO_PROGRAM = """
import asyncio
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management import call_command
from django.utils import timezone, translation
from pydantic import BaseModel

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "test_shop.db"}
settings.configure(INSTALLED_APPS=["reliamq.django"], DATABASES={"default": database}, RELIAMQ={"broker": "memory://"})
django.setup()
call_command("migrate", verbosity=0, skip_checks=True)

from reliamq.django import app
from reliamq.testing import run

class Order(BaseModel):
    number: int

orders = app.topic("orders", Order)
seen = []

def localize():
    seen.append(f"{translation.get_language()} {timezone.get_current_timezone_name()}")
    translation.activate("de")
    timezone.activate("Asia/Tokyo")

@app.handler(orders, group="async", effects="repeatable", concurrency=1)
async def in_task(order: Order) -> None:
    localize()

@app.handler(orders, group="orm", effects="repeatable", concurrency=1)
async def in_orm_thread(order: Order) -> None:
    await sync_to_async(localize)()

@app.handler(orders, group="atomic", effects="transaction", concurrency=1)
def in_transaction(order: Order) -> None:
    localize()

async def main():
    async with run(app) as stage:
        for number in range(2):
            await stage.publish(orders, Order(number=number))
        await stage.settled()

asyncio.run(main())
print(*seen, sep="\\n")
"""


class Probe:
    """Records the value of the variable, and then overwrites it."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def __call__(self) -> None:
        self.seen.append(current_user.get())
        current_user.set("leaked")


async def handle_orders(app: Reliamq, probe: Probe, *, calls: int) -> None:
    """Publish four orders, and run a worker whose own context has a value until it has made ``calls`` calls."""
    async with app:
        for number in range(4):
            await app.topics["orders"].publish(Order(number=number))

    token = current_user.set("worker")
    try:
        async with working(app):
            await eventually(lambda: len(probe.seen) >= calls)
    finally:
        current_user.reset(token)


async def test_each_attempt_starts_from_the_context_of_the_worker(app: Reliamq) -> None:
    probe = Probe()

    @app.handler(app.topic("orders", Order), group="g", effects="repeatable", concurrency=1, retry=THREE_ATTEMPTS)
    async def handle(order: Order, delivery: Delivery) -> None:
        probe()
        if delivery.attempt == 1:
            raise KeyError(order.number)

    await handle_orders(app, probe, calls=8)
    assert probe.seen == ["worker"] * 8


@pytest.mark.full
async def test_middleware_shares_its_context_with_the_synchronous_handler_of_one_message(sql_app: Reliamq) -> None:
    probe = Probe()
    in_handler: list[str] = []

    @sql_app.middleware
    async def authenticate(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        probe()
        await anyio.sleep(0.001)
        await call_next()

    @sql_app.handler(sql_app.topic("orders", Order), group="g", effects="lease", concurrency=1)
    def handle(order: Order) -> None:
        in_handler.append(current_user.get())

    await handle_orders(sql_app, probe, calls=4)
    assert probe.seen == ["worker"] * 4
    assert in_handler == ["leaked"] * 4


async def test_each_batch_starts_from_the_context_of_the_worker(app: Reliamq) -> None:
    probe = Probe()
    pairs = Batch(size=2, within=timedelta(minutes=1))

    @app.handler(app.topic("orders", Order), group="g", effects="repeatable", concurrency=1, batch=pairs)
    async def handle(orders: list[Order]) -> None:
        probe()

    await handle_orders(app, probe, calls=2)
    assert probe.seen == ["worker"] * 2


@pytest.mark.full
@pytest.mark.parametrize("is_async", [True, False])
async def test_calls_that_share_a_commit_do_not_share_a_context(sql_app: Reliamq, is_async: bool) -> None:
    probe = Probe()
    batch = Batch(size=4, within=timedelta(minutes=1))

    async def handle_async(order: Order, session: AsyncSession) -> None:
        probe()

    def handle_sync(order: Order, session: Session) -> None:
        probe()

    register = sql_app.handler(
        sql_app.topic("orders", Order), group="g", effects="transaction", concurrency=1, batch=batch
    )
    register(handle_async if is_async else handle_sync)

    await handle_orders(sql_app, probe, calls=4)
    assert probe.seen == ["worker"] * 4


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_each_scheduled_run_starts_from_the_context_of_the_worker() -> None:
    app = Reliamq()
    probe = Probe()

    @app.every("* * * * *")
    async def report() -> None:
        probe()

    async with run(app) as stage:
        await stage.advance(minutes=20)

    assert len(probe.seen) > 16
    assert set(probe.seen) == {"unset"}


@pytest.mark.full
def test_the_language_and_time_zone_of_django_are_reset_for_each_message(tmp_path: Path) -> None:
    command = [sys.executable, "-c", DJANGO_PROGRAM]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert done.stdout.splitlines() == ["en-us America/Chicago"] * 6, done.stderr
