"""Runs and observes the service on one broker."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

import psutil
from tests.support.servers.cluster import free_ports
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.system.migration.brokers import run_broker
from tests.system.scale.checker import wrong_effects
from tests.system.scale.database import database_server
from tests.system.scale.deployment import deployed
from tests.system.scale.processes import WEB_PORTS, ProcessFailed, cpu_seconds_of
from tests.system.scale.traffic import Traffic

from benchmarks.steady import flatness

WORKERS = 2
ORDERS = "Orders"
WRONG_EFFECTS = "Lost, duplicated or reordered"
RECONCILIATION_LAG = """
    SELECT extract(epoch FROM now())::float8 - greatest(
        max((state::json ->> 'verified_until')::float8), extract(epoch FROM pg_postmaster_start_time())::float8
    ) FROM reliamq_history_progress WHERE name = 'reconciliation/status'
"""


class Service:
    """A web process and workers, with their own broker and PostgreSQL server. They run until `stack` closes.

    Attributes:
        violations: The requirements that it has not met so far.
    """

    def __init__(self, name: str, topics: int, stack: ExitStack) -> None:
        self.name = name
        self.violations: list[str] = []
        broker = stack.enter_context(run_broker(name))
        server = stack.enter_context(database_server())
        self._ports = {
            flatness.DATABASE_CONNECTIONS: server.port,
            flatness.BROKER_CONNECTIONS: urlsplit(broker.url).port,
        }
        self._postmaster = psutil.Process(server.pid)
        self._metrics_ports = free_ports(WORKERS, WEB_PORTS)

        self._deployment = stack.enter_context(
            deployed(f"steady-{name}", server, topics, broker.url, broker.durability)
        )
        self._deployment.set(SCALE_TELEMETRY="on")
        self._deployment.declare()
        web = self._deployment.start_web()
        self._processes = [web, *(self._deployment.start_worker(f"--metrics={port}") for port in self._metrics_ports)]
        self._deployment.wait_until_ready(*self._processes)

        self.traffic = Traffic(range(topics))
        self.traffic.add(web)
        self._effects = 0
        self._cpu = self._cpu_seconds()

    def scrape(self) -> None:
        """Request the workers' metrics, as Prometheus does."""
        for port in self._metrics_ports:
            try:
                with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
                    connection.request("GET", "/metrics")
                    if b"reliamq_" not in connection.getresponse().read():
                        self.violations.append("a worker served no metrics")
            except (OSError, HTTPException) as error:
                self.violations.append(f"a worker served no metrics: {error!r}")

    def sample(self) -> Iterator[tuple[str, float]]:
        """Yield the labels and values of what each process holds now. Raises `ProcessFailed`."""
        yield f"{flatness.RECONCILIATION_LAG}: {self.name}", self._deployment.database.query(RECONCILIATION_LAG)

        for process in self._processes:
            process.check_running()
            for number, member in enumerate(process.family()):
                subject = f"{self.name} {process.name}" + (f" child {number}" if number else "")
                yield f"{flatness.MEMORY}: {subject}", member.memory_info().rss / 2**20
                yield f"{flatness.FILES}: {subject}", member.num_fds()

                ports = Counter(socket.raddr.port for socket in member.net_connections("tcp") if socket.raddr)
                for metric, port in self._ports.items():
                    yield f"{metric}: {subject}", ports[port]

    def end_window(self) -> dict[str, float]:
        """Return the figures of the orders that took effect since the last call, by label."""
        before = self._cpu
        self._cpu = self._cpu_seconds()
        effects = self._deployment.database.effects(skip=self._effects)
        self._effects += len(effects)

        values: dict[str, float] = {ORDERS: len(effects)}
        latencies = [effect.milliseconds for effect in effects if effect.milliseconds is not None]
        if len(latencies) > 1:
            percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
            values |= {flatness.MEDIAN_LATENCY: percentiles[49], flatness.TAIL_LATENCY: percentiles[98]}
            values |= {metric: 1000 * (self._cpu[metric] - before[metric]) / len(effects) for metric in before}
        return {f"{metric}: {self.name}": value for metric, value in values.items()}

    def finish(self) -> int:
        """Stop the processes after the traffic has ended, check all orders, and return how many were wrong."""
        accepted = self.traffic.accepted()
        try:
            self._deployment.wait_for_effects(accepted)
            self._deployment.stop(*self._processes)  # before the check, so that late duplicates count
        except (ProcessFailed, TimeoutError) as error:
            self.violations.append(" ".join(str(error).split())[:200])
        print(self._deployment.describe(), flush=True)

        if failures := self.traffic.failures():
            self.violations.append(f"{len(failures)} requests failed, such as {failures[0]}")
        wrong = wrong_effects(accepted, self._deployment.database.effects())
        self.violations += [f"{len(numbers)} orders were {kind}" for kind, numbers in wrong.items()]
        return len(set().union(*wrong.values()))

    def _cpu_seconds(self) -> dict[str, float]:
        application = sum(process.cpu_seconds() for process in self._processes)
        return {flatness.CPU: application, flatness.DATABASE_CPU: cpu_seconds_of(self._postmaster)}
