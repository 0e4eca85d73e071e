"""Takes the system through steady traffic, a backlog and a rolling restart.

Each phase is printed when it ends. `timeline.log`, beside the processes' logs, has every change of the connections.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from tests.system.migration.brokers import run_broker
from tests.system.scale import checker
from tests.system.scale.database import database_server
from tests.system.scale.deployment import Deployment, deployed, format_counts
from tests.system.scale.processes import Process, WebProcess
from tests.system.scale.report import Phase, Report
from tests.system.scale.traffic import Traffic, repeating

STEADY = "steady traffic"
BACKLOG = "backlog"
RESTART = "rolling restart"
RESTARTED = "after the restart"

BACKLOG_PER_WORKER = 200
REQUESTS_PER_CLIENT = 9
SAMPLE_SECONDS = 0.2


@dataclass(frozen=True)
class Size:
    """The size of the system and of its load.

    Attributes:
        topics: The number of topics, by broker.
        web_processes: A multiple of `workers`.
        rate: The requests per second in all phases.
        clients: The number of concurrent requests in a burst.
        seconds: The length of a phase of steady traffic.
        restarts: How often the rolling restart runs.
    """

    topics: Mapping[str, int]
    workers: int
    web_processes: int
    rate: float
    clients: int
    seconds: float
    restarts: int = 1


REAL = Size({"redis": 100, "kafka": 30, "rabbitmq": 30}, workers=8, web_processes=16, rate=20, clients=32, seconds=30)
SMALL = Size(dict.fromkeys(REAL.topics, 3), workers=2, web_processes=2, rate=8, clients=4, seconds=9)


class Scenario:
    def __init__(self, deployment: Deployment, size: Size) -> None:
        self._deployment = deployment
        self._database = deployment.database
        self._size = size
        self._topics = range(deployment.topics)
        self._traffic = Traffic(self._topics)
        self._workers: list[Process] = []
        self._web: list[WebProcess] = []
        self._web_per_worker = size.web_processes // size.workers
        self._phases: list[Phase] = []
        self._recorded_requests = 0

    def run(self) -> Report:
        with self._phase("declaration"):
            self._deployment.declare()
        with self._phase("start"):
            for _ in range(self._size.workers):
                self._start_some()

        with self._traffic.steady(self._size.clients, self._size.rate):
            with self._phase("warm-up"):
                self._settle()
            self._run_steadily(STEADY)
            with self._phase(BACKLOG):
                self._run_with_backlog()
            with self._phase(RESTART):
                for _ in range(self._size.restarts):
                    self._restart()
            self._run_steadily(RESTARTED)

        with self._phase("stop"):
            self._deployment.wait_for_effects(self._traffic.accepted())
            self._deployment.stop(*self._web, *self._workers)  # before the check, so that late duplicates count
        return self._report()

    def _start_some(self) -> None:
        """Start one worker and its fraction of the web processes."""
        worker = self._deployment.start_worker()
        web = [self._deployment.start_web() for _ in range(self._web_per_worker)]
        self._deployment.wait_until_ready(worker, *web)

        self._workers.append(worker)
        self._web += web
        self._traffic.add(*web)

    def _settle(self) -> None:
        """Let the groups rebalance and catch up."""
        self._deployment.run_for(self._size.seconds / 3)
        self._deployment.wait_for_effects(self._traffic.accepted())

    def _run_steadily(self, name: str) -> None:
        with self._phase(name) as phase:
            phase.balanced_workers = [worker.name for worker in self._workers]
            self._deployment.run_for(self._size.seconds)
            self._deployment.wait_for_effects(self._traffic.accepted())

    def _run_with_backlog(self) -> None:
        """While all workers want all their connections, send bursts of requests, and start another web process."""
        clients = self._size.clients
        backlog: list[int] = []

        def refill() -> float:
            missing = BACKLOG_PER_WORKER * self._size.workers - len(self._database.pending(backlog))
            backlog.extend(self._traffic.send_backlog(self._topics, missing))
            return 2.0

        refill()
        with repeating(refill):
            self._deployment.run_for(self._size.seconds / 3)  # the pools grow
            newcomer = self._deployment.start_web()
            self._traffic.send_concurrently(clients, clients * REQUESTS_PER_CLIENT)
            self._deployment.wait_until_ready(newcomer)
            self._traffic.add(newcomer)
            self._traffic.send_concurrently(clients, clients * REQUESTS_PER_CLIENT)

        self._database.end_slowness()
        self._deployment.wait_for_effects(self._traffic.accepted())
        self._traffic.remove(newcomer)
        self._deployment.stop(newcomer)

    def _restart(self) -> None:
        """Replace every process. As in Kubernetes, an old process stops when its replacement is ready."""
        for _ in range(self._size.workers):
            self._start_some()
            web = [self._web.pop(0) for _ in range(self._web_per_worker)]
            self._traffic.remove(*web)
            self._deployment.stop(self._workers.pop(0), *web)
        self._settle()

    @contextmanager
    def _phase(self, name: str) -> Iterator[Phase]:
        phase = Phase(name)
        started = time.monotonic()
        opened = self._database.opened_connections()
        refused = self._database.refused_connections()
        previous: Counter[str] = Counter()

        def sample() -> float:
            nonlocal previous
            if (sessions := self._database.sessions()) != previous:
                self._log(f"{name}: connections: {format_counts(sessions)}")
                phase.peak = max(phase.peak, sessions, key=Counter.total)
                previous = sessions
            return SAMPLE_SECONDS

        try:
            with repeating(sample):
                yield phase
        finally:
            phase.seconds = time.monotonic() - started
            phase.opened = self._database.opened_connections() - opened
            phase.refused = self._database.refused_connections() - refused
            phase.requests = self._traffic.requests[self._recorded_requests :]
            self._recorded_requests += len(phase.requests)
            self._phases.append(phase)

            self._log(f"finished {phase}")
            sys.stderr.write(f"  {phase}\n")

    def _log(self, line: str) -> None:
        with (self._deployment.folder / "timeline.log").open("a") as file:
            file.write(f"{time.strftime('%H:%M:%S')} {line}\n")

    def _report(self) -> Report:
        effects = self._database.effects()
        for phase in self._phases:
            numbers = {number for request in phase.requests for number in request.keys}
            phase.effects = [effect for effect in effects if effect.number in numbers]

        wrong_effects = checker.wrong_effects(self._traffic.accepted(), effects)
        report = Report(self._phases, wrong_effects, self._deployment.describe())
        self._log(f"result:\n{report}")
        sys.stderr.write(f"{report}\n")
        return report


def run_scenario(name: str, size: Size, *, version: str = "today") -> Report:
    """Run the scenario on new servers: PostgreSQL, and a single node of a broker. Redis also has a replica.

    Raises:
        ProcessFailed: A process could not start, died, or did not stop cleanly.
        TimeoutError: A process did not become ready or exit, or events stayed without an effect.
    """
    with (
        run_broker(name) as broker,
        database_server() as server,
        deployed(name, server, size.topics[name], broker.url, broker.durability, version=version) as deployment,
    ):
        return Scenario(deployment, size).run()
