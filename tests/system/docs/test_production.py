"""The README and the production page take two services to a real broker, and through its loss.

The pages are the script. Only the addresses of servers and the port numbers are replaced.
"""

import os
import re
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import psycopg
import pytest

from tests.support.docs import BLOCKS, DOCS, titled
from tests.support.servers.cluster import free_ports
from tests.support.servers.restorable_kafka import run_restorable_kafka
from tests.support.servers.restorable_rabbitmq import run_restorable_rabbitmq
from tests.support.servers.restorable_redis import run_restorable_redis
from tests.support.terminals import Step, Terminal, steps
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

PAGE = "operations/production.md"
SERVICES = ("orders", "ledger")
PORTS = ("8400", "8401", "9100", "9101", "9200", "9201")
BROKERS = {
    "kafka": (run_restorable_kafka, "development"),
    "rabbitmq": (run_restorable_rabbitmq, "fsynced"),
    "redis": (run_restorable_redis, "fsynced"),
}
"""Single nodes, with the durability that the page on local brokers gives them."""


class Operator:
    """Saves the files of the page, and types its commands."""

    def __init__(self, home, stack, broker_url, durability, databases):
        self._home = home
        self._stack = stack
        self._broker_url = broker_url
        self._databases = databases
        self._ports = dict(zip(PORTS, map(str, free_ports(len(PORTS), range(11_000, 12_000))), strict=True))
        self._environment = os.environ | {"PATH": str(Path(sys.executable).parent), "RELIAMQ_DURABILITY": durability}
        self._terminals = 0
        self.workers = {}

    def follow(self, block):
        if block.language == "sql":
            self.execute("ledger", block.text)
        elif block.language == "console":
            for service in SERVICES:
                if service in block.title or "both" in block.title:
                    for step in steps(self._with_ports(block.text)):
                        self.type(service, step)
        else:
            self.save(block.title, block.text)

    def save(self, path, text):
        service, _ = path.split("/")
        text = text.replace("https://orders.example.com", "http://127.0.0.1:8400")
        text = self._with_ports(text.replace("https://ledger.example.com", "http://127.0.0.1:8401"))
        text = re.sub("kafkas://.*", self._broker_url, text)
        text = re.sub("postgresql://.*", self._databases[service], text)

        (self._home / service).mkdir(exist_ok=True)
        (self._home / path).write_text(text)

    def type(self, service, step):
        self._terminals += 1
        log = self._home / f"{self._terminals}-{service}.log"
        terminal = self._stack.enter_context(closing(Terminal(self._home / service, self._environment, log)))

        if health := re.search(r"--health (\d+)", step.command):
            terminal.start(step.command)
            wait_until(lambda: is_ready(health[1]), PROGRAM_TIMEOUT_SECONDS)
            self.workers[service] = (terminal, step)
        else:
            terminal.run(step, repeat_while=lambda: step.command.startswith("reliamq history"))

    def execute(self, service, statement):
        with psycopg.connect(self._databases[service]) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def effects(self):
        """Return the number of payments and of ledger entries."""
        return len(self.execute("orders", "TABLE payments")), len(self.execute("ledger", "TABLE entries"))

    def _with_ports(self, text):
        return re.sub(rf"\b({'|'.join(PORTS)})\b", lambda port: self._ports[port[0]], text)


def is_ready(port):
    try:
        return httpx.get(f"http://127.0.0.1:{port}/readyz", trust_env=False).is_success
    except httpx.TransportError:
        return False


@pytest.mark.full("tutorial")
@pytest.mark.parametrize("kind", BROKERS)
def test_two_services_run_and_a_wiped_broker_is_repaired(kind, tmp_path, postgresql_broker_server):
    run_broker, durability = BROKERS[kind]
    *setup, repair = [block for block in BLOCKS if block.page == PAGE]
    (tmp_path / "broker").mkdir()

    with ExitStack() as stack:
        broker = stack.enter_context(run_broker(tmp_path / "broker"))
        databases = {service: stack.enter_context(postgresql_broker_server.fresh_database()) for service in SERVICES}
        operator = Operator(tmp_path, stack, broker.url, durability, databases)

        for name in ("orders.py", "place.py"):  # another test compares the quickstart with the README
            operator.save(f"orders/{name}", titled("quickstart.md", name))
        for block in setup:
            operator.follow(block)
        assert operator.effects() == (1, 1)

        ledger, start_ledger = operator.workers["ledger"]
        ledger.interrupt()
        operator.type("orders", Step("python place.py", []))
        wait_until(lambda: operator.effects() == (2, 1) and not operator.execute("orders", "TABLE reliamq_outbox"))
        broker.wipe()
        operator.type("ledger", start_ledger)
        assert operator.effects() == (2, 1)

        operator.follow(repair)
        wait_until(lambda: operator.effects() == (2, 2), PROGRAM_TIMEOUT_SECONDS)

        operator.type("orders", Step("python place.py", []))
        wait_until(lambda: operator.effects() == (3, 3), PROGRAM_TIMEOUT_SECONDS)
        operator.type("orders", Step("reliamq reconcile --strict --since all", []))


def test_the_page_is_short():
    assert len((DOCS / PAGE).read_text("utf-8").split()) < 1000
