"""Runs `reliamq ui` as a process, for an application in a folder."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from signal import SIGTERM

from tests.support.forked_cli import RunningCommand
from tests.support.waiting import wait_until

SHOP = """
from pydantic import BaseModel
from reliamq import Backoff, DeadLetter, Reliamq

class Order(BaseModel):
    number: int
    account: str = "ada"
    note: str = ""

VAT = {"de": 19}
app = Reliamq()
orders = app.topic("TOPIC", Order, key=lambda order: order.account)

@app.handler(orders, group="billing", effects="repeatable", retry=Backoff(attempts=1))
async def bill(order: Order) -> None:
    if order.note == "test":
        raise DeadLetter("a test order")
    with open("billed", "a") as billed:
        billed.write(f"{order.number} {VAT[order.note or 'de']}\\n")
"""


def write_shop(folder: Path, topic: str, broker: str) -> None:
    (folder / "shop.py").write_text(SHOP.replace("TOPIC", topic))
    (folder / "reliamq.toml").write_text(f'broker = "{broker}"\ndatabase = "sqlite:///shop.db"\n')


@dataclass
class Served:
    url: str
    login: tuple[str, str]
    log: Path
    process: RunningCommand


@contextmanager
def served(folder: Path, *arguments: str) -> Iterator[Served]:
    """Serve the dashboard during the block. Unless the test kills it, it must stop cleanly."""
    (log := folder / "ui.log").write_text("")
    process = RunningCommand(["ui", "shop:app", "--port", "0", *arguments], folder=folder, log=log)
    try:
        wait_until(lambda: "password: " in log.read_text() or process.poll() is not None)
        url, password = (re.search(pattern, log.read_text()) for pattern in (r"http://\S+/", r"password: (\S+)"))
        assert url, log.read_text()
        yield Served(url[0], ("ada", password[1]), log, process)
    finally:
        if process.poll() is None:
            process.send_signal(SIGTERM)
            assert process.wait() == 0, log.read_text()
