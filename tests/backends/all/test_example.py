"""The application in the folder `shop` runs on every broker, and only one line of its configuration changes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.integrations.cli import RELIAMQ
from tests.support.broker_app import Broker
from tests.support.docs import payments, titled
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until

SHOP = Path(__file__).with_name("shop")
ORDERS = 60


def copy_shop(folder: Path, url: str) -> Path:
    """Copy the application, and change its broker URL."""
    shutil.copytree(SHOP, folder / "shop", ignore=shutil.ignore_patterns("*.db*", "__pycache__"))
    settings = folder / "shop" / "reliamq.toml"
    before = settings.read_text()
    after = re.sub(r'^broker = ".*"$', f'broker = "{url}"', before, count=1, flags=re.MULTILINE)
    changed = [pair for pair in zip(before.splitlines(), after.splitlines(), strict=True) if pair[0] != pair[1]]
    assert len(changed) <= 1
    settings.write_text(after)
    return folder / "shop"


@contextmanager
def running(folder: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(
            command, cwd=folder, stdout=log, stderr=log, env={**os.environ, "PYTHONPATH": str(folder)}
        )
    try:
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(TIMEOUT_SECONDS)


def rows(folder: Path, query: str) -> list[tuple[int, ...]]:
    connection = sqlite3.connect(folder / "shop.db", timeout=10)
    try:
        return connection.execute(query).fetchall()
    except sqlite3.OperationalError:  # the table does not exist yet
        return []
    finally:
        connection.close()


def run_shop(folder: Path) -> None:
    with ExitStack() as stack:
        stack.enter_context(running(folder, *RELIAMQ, "relay", "shop:app"))
        worker = stack.enter_context(running(folder, *RELIAMQ, "run", "shop:app"))
        place = [sys.executable, "place.py", str(ORDERS)]
        subprocess.run(
            place,
            cwd=folder,
            check=True,
            timeout=PROGRAM_TIMEOUT_SECONDS,
            env={**os.environ, "PYTHONPATH": str(folder)},
        )
        wait_until(lambda: len(rows(folder, "SELECT 1 FROM charges")) >= ORDERS // 3)
        worker.send_signal(signal.SIGTERM)
        worker.wait(TIMEOUT_SECONDS)
        stack.enter_context(running(folder, *RELIAMQ, "run", "shop:app"))
        for table in ("charges", "parcels"):
            wait_until(lambda table=table: len(rows(folder, f"SELECT 1 FROM {table}")) >= ORDERS)  # type: ignore[misc]
        time.sleep(1)  # duplicates would arrive now


def check_effects(folder: Path) -> None:
    expected = [(number,) for number in range(ORDERS)]
    assert rows(folder, "SELECT number FROM orders ORDER BY number") == expected
    for table in ("charges", "parcels"):
        assert rows(folder, f'SELECT "order" FROM {table} ORDER BY "order"') == expected, table
    for customer in range(5):
        charged = rows(folder, f"SELECT \"order\" FROM charges WHERE customer = 'customer {customer}' ORDER BY number")
        assert charged == sorted(charged)


@pytest.mark.soak
def test_the_shop_charges_each_order_once_and_in_order(broker: Broker, tmp_path: Path) -> None:
    folder = copy_shop(tmp_path, broker.url)
    run_shop(folder)
    check_effects(folder)


@pytest.mark.soak
def test_the_application_of_the_readme_runs_with_another_url(broker: Broker, topic: str, tmp_path: Path) -> None:
    for title in ("orders.py", "place.py", "reliamq.toml"):
        text = titled("quickstart.md", title).replace("embedded:///broker.db", broker.url)
        (tmp_path / title).write_text(text.replace('topic("orders"', f'topic("{topic}"'))  # other tests use "orders"

    with running(tmp_path, *RELIAMQ, "run", "orders:app"), running(tmp_path, *RELIAMQ, "relay", "orders:app"):
        subprocess.run([sys.executable, "place.py"], cwd=tmp_path, check=True, timeout=PROGRAM_TIMEOUT_SECONDS)
        wait_until(lambda: payments(tmp_path) == [("ada", 5)])


@pytest.mark.soak  # the tests of the manual run a similar, shorter application
def test_the_unchanged_shop_runs_without_a_server(tmp_path: Path) -> None:
    folder = copy_shop(tmp_path, "embedded:///broker.db")
    run_shop(folder)
    check_effects(folder)
