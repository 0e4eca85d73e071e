"""With Django, the test harness uses Django's database, so it must check that this is a test database."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PROGRAM = """
import asyncio, sys
import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from pydantic import BaseModel

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
settings.configure(INSTALLED_APPS=["reliamq.django"], DATABASES={"default": database}, RELIAMQ={"broker": "memory://"})
django.setup()
call_command("migrate", verbosity=0, skip_checks=True)

from reliamq.django import app, outbox
from reliamq.testing import run

class Order(BaseModel):
    number: int

orders = app.topic("orders", Order)

@app.handler(orders, group="books", effects="transaction")
def book(order: Order) -> None:
    print("booked", order.number)

async def main():
    async with run(app) as stage:
        await stage.settled()

with transaction.atomic():
    outbox.add(orders, Order(number=1))
asyncio.run(main())
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("test_shop.db", "booked 1"),
        ("latest.db", "latest.db, whose name lacks the word 'test'"),
        ("file:memorydb_default?mode=memory&cache=shared", "cannot reach Django's database in memory"),
    ],
)
def test_only_the_outbox_of_a_test_database_is_sent(name: str, expected: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, name]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert expected in done.stdout + done.stderr
    assert ("booked 1" in done.stdout) == (done.returncode == 0) == (name == "test_shop.db")
