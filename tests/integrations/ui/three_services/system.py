"""Runs the services as the production page says, on PostgreSQL and on Redis with a replica."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import psycopg

from tests.integrations.ui.three_services import services
from tests.support.docs import python, reliamq, running, titled
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, postgresql_18, run_postgresql
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until
from tests.system.migration.brokers import run_broker

NEIGHBORS = {"shop": ["billing"], "billing": ["shop", "ledger"], "ledger": ["billing"]}
GROUPS = {"shipping": "shop", "charging": "billing", "bookkeeping": "ledger", "tax": "ledger"}
"""The service of each group in which every order has an effect."""
BACKED_UP = range(1001, 1121)
LOST = range(1121, 1168)
MAIN = """
import socket
import services

socket.gethostname = lambda: "{name}-1"
app = services.{name}()
"""


@dataclass
class Service:
    """One service, with its own folder, database and dashboard."""

    name: str
    folder: Path
    database: str
    port: int
    _running: ExitStack = field(default_factory=ExitStack)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/"

    def password_of(self, role: str) -> str:
        return f"{role}-password-of-{self.name}"

    def install(self, broker: str, neighbors: list[Service]) -> None:
        settings = ['app = "main:app"', f'source = "{self.name}"', 'profile = "production"']
        variables = {
            "ENVIRONMENT": "production",
            "BROKER": broker,
            "DATABASE": self.database,
            "UI__PASSWORD": self.password_of("operator"),
            "UI__READER_PASSWORD": self.password_of("reader"),
            "UI__PEER_TOKEN": f"peer-token-of-{self.name}",
        }
        for neighbor in neighbors:
            settings.append(f'services.{neighbor.name}.url = "{neighbor.url}"')
            variables[f"SERVICES__{neighbor.name.upper()}__TOKEN"] = f"peer-token-of-{neighbor.name}"

        self.folder.mkdir()
        shutil.copy(services.__file__, self.folder)
        (self.folder / "main.py").write_text(MAIN.format(name=self.name))
        (self.folder / "reliamq.toml").write_text("\n".join(settings))
        (self.folder / ".env").write_text("".join(f'RELIAMQ_{name}="{value}"\n' for name, value in variables.items()))

        self.execute(services.EFFECTS_TABLE)
        for command in (["declare"], ["environment", "mark", "--yes"]):
            result = reliamq(self.folder, *command)
            assert result.returncode == 0, result.stdout + result.stderr

    def start(self) -> None:
        log = self._running.enter_context(running(self.folder, "run", "--relay", "--ui", str(self.port)))
        wait_until(self._responds, describe=log.read_text)

    def stop(self) -> None:
        self._running.close()

    def _responds(self) -> bool:
        with suppress(httpx.TransportError):
            return httpx.get(f"{self.url}page.css", timeout=TIMEOUT_SECONDS, trust_env=False).is_success
        return False

    def execute(self, statement: str, *parameters: object) -> list:
        """Run a statement without reliamq, and return the first column of its rows."""
        with psycopg.connect(self.database) as connection:
            cursor = connection.execute(statement, parameters or None)
            return [row[0] for row in cursor] if cursor.description else []

    def back_up(self) -> None:
        self._run_client("pg_dump", "--format=custom", "--file=backup")

    def restore(self) -> None:
        """Follow the recovery page up to the repair."""
        self.stop()
        self._run_client("pg_restore", "--clean", "backup")
        self.execute(titled("operations/recovery.md", "PostgreSQL"))
        self.start()

    def _run_client(self, program: str, *arguments: str) -> None:
        command = [postgresql_18() / program, f"--dbname={self.database}", *arguments]
        subprocess.run(command, cwd=self.folder, check=True, timeout=PROGRAM_TIMEOUT_SECONDS)


@dataclass
class System:
    """The running services, and the numbers of the orders that were placed."""

    services: dict[str, Service]
    orders: list[int] = field(default_factory=list)

    def publish(self, topic: str, orders: range) -> None:
        program = f"import asyncio, main, services; asyncio.run(services.publish({topic!r}, {orders}))"
        python(self.services["shop"].folder, "-c", program)

    def place(self, orders: range) -> None:
        """Place orders, and wait until they have taken effect in every service."""
        self.publish("orders", orders)
        self.orders += orders
        wait_until(lambda: all(self.effects(group) == self.orders for group in GROUPS), describe=self.logs)

    def effects(self, group: str) -> list[int]:
        """Return the order number of each effect of a group, sorted."""
        query = "SELECT order_number FROM effects WHERE group_name = %s ORDER BY 1"
        return self.services[GROUPS[group]].execute(query, group)

    def is_drained(self) -> bool:
        """Return whether no message is left in a group's backlog or in an outbox, in the order of the flow."""
        for service in self.services.values():
            groups = json.loads(reliamq(service.folder, "status", "--json").stdout)["groups"]
            if any(group["unfinished"] for group in groups) or service.execute("SELECT 1 FROM reliamq_outbox"):
                return False
        return True

    def lose_orders_in_billing(self) -> None:
        """Restore billing's database from a backup that has the orders `BACKED_UP`, but not `LOST`."""
        billing = self.services["billing"]
        self.publish("refunds", range(901, 907))
        wait_until(lambda: billing.execute("SELECT count(*) FROM effects") == [6], describe=self.logs)
        self.place(BACKED_UP)
        billing.back_up()
        self.place(LOST)
        billing.restore()

    def logs(self) -> str:
        return "\n".join(f"{name}:\n{(each.folder / 'run.log').read_text()}" for name, each in self.services.items())


@contextmanager
def run_system(folder: Path) -> Iterator[System]:
    """Run the servers and the services until the block ends. Each service must stop cleanly."""
    with ExitStack() as stack:
        broker = stack.enter_context(run_broker("redis"))
        server = stack.enter_context(run_postgresql(port=free_ports(1, PORTS)[0], fsync="on"))
        ports = free_ports(len(NEIGHBORS), range(12_000, 13_000))
        by_name = {
            name: Service(name, folder / name, stack.enter_context(server.fresh_database()), port)
            for name, port in zip(NEIGHBORS, ports, strict=True)
        }

        for name, service in by_name.items():
            service.install(broker.url, [by_name[neighbor] for neighbor in NEIGHBORS[name]])
        for service in by_name.values():
            stack.callback(service.stop)
            service.start()

        yield System(by_name)
