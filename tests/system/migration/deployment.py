"""Runs the two services, and acts on them as their orchestrator and their operator would."""

from __future__ import annotations

import itertools
import json
import os
import random
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from reliamq.cli.output.terminal import EXIT_TEMPFAIL
from tests import ROOT
from tests.support.waiting import wait_until
from tests.system.migration.brokers import DURABILITIES, Broker
from tests.system.migration.checker import Books, read_books
from tests.system.migration.processes import Process, read_records, reliamq_command
from tests.system.migration.services import ledger
from tests.system.migration.services.billing import ON_PURPOSE
from tests.system.upgrade import released

SERVICES = ("shop", "billing")
STEP_SECONDS = 420.0
"""The timeout of each step. A cutover whose coordinator was killed takes minutes."""
TICK_SECONDS = 0.1
WATCHED_LOGGERS = ("reliamq.deployment", "reliamq.checkpoints")
"""Their warnings count as false alarms. A busy machine and the single nodes cause those of other loggers."""


class Deployment:
    """The processes of both services. Every wait also supervises them, and runs `on_tick`.

    Args:
        folder: The folder for the logs, and for `timeline.txt`.
        databases: The URL of each service's empty database.

    Attributes:
        workers: The number of `reliamq run` processes that the next deployment of a service gets.
        is_production: Whether it gets the production profile, and reconciles with the other service.
        releases: The released commit that the next deployment of a service runs, if not today's source.
        kills: How many processes were killed.
        on_tick: Injects faults.
    """

    def __init__(self, folder: Path, databases: Mapping[str, str]) -> None:
        self.workers = 1
        self.is_production = False
        self.releases: dict[str, str] = {}
        self.kills = 0
        self.on_tick: Callable[[], None] = lambda: None
        self._folder = folder
        self._databases = databases
        self._environments: dict[str, dict[str, str]] = {}
        self._processes: list[Process] = []
        self._stopping: list[Process] = []
        self._numbers = itertools.count(1)
        self._started_at = time.monotonic()

        for service in SERVICES:
            with self._connect(service) as connection:
                ledger.tables.create_all(connection)

    def close(self) -> None:
        for process in (*self._processes, *self._stopping):
            process.kill()

    def note(self, text: str) -> None:
        """Add a line to the timeline, which explains a failure."""
        with (self._folder / "timeline.txt").open("a") as file:
            file.write(f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self._started_at:6.1f}  {text}\n")

    # --- waiting ---------------------------------------------------------------------------------------------------

    def wait(self, condition: Callable[[], Any], describe: Callable[[], object] = str, every: float = 0.0) -> Any:
        """Return the first true result of a condition, which is evaluated at most once in `every` seconds."""
        checked_at = 0.0

        def tick() -> Any:
            nonlocal checked_at
            self._supervise()
            self.on_tick()
            if time.monotonic() < checked_at + every:
                return None
            checked_at = time.monotonic()
            return condition()

        def explain() -> str:
            return f"{describe()}\n{(self._folder / 'timeline.txt').read_text()[-6000:]}"

        return wait_until(tick, STEP_SECONDS, describe=explain, interval=TICK_SECONDS)

    def run_for(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= end)

    def _supervise(self) -> None:
        for process in list(self._processes):
            if (code := process.exit_code) is not None:
                assert code == EXIT_TEMPFAIL, f"{process} exited with code {code}:\n{process.log.read_text()[-5000:]}"
                self.note(f"{process} asked for a restart")
                self._replace(process)

    # --- the orchestrator ------------------------------------------------------------------------------------------

    def start(self, broker: Broker) -> None:
        """Start both services on a broker, and return when messages flow."""
        self.deploy("billing", broker)  # first, so that its groups exist
        self.deploy("shop", broker)
        self.wait(lambda: any(effect.result for effect in self.books().effects), every=1)

    def deploy(self, service: str, broker: Broker, previous: Broker | None = None) -> None:
        """Start processes with these settings, and stop the service's former ones when the new ones are ready."""
        self.note(f"deploying {service} with {broker.name}" + (f" and previous {previous.name}" if previous else ""))
        durabilities = [each.durability for each in (broker, previous) if each]
        if self.is_production and service in self._environments:  # on Redis, raising it is a procedure of its own
            durabilities.append(self._environments[service]["RELIAMQ_DURABILITY"])
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RELIAMQ_")} | {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
            "RELIAMQ_DATABASE": self._databases[service],
            "RELIAMQ_BROKER": broker.url,
            "RELIAMQ_DURABILITY": min(durabilities, key=DURABILITIES.index),
        }
        if service in self.releases:
            environment["PYTHONPATH"] = released.environment(self.releases[service])["PYTHONPATH"]
        if previous is not None:
            environment["RELIAMQ_PREVIOUS_BROKER"] = previous.url
        if self.is_production:
            (other,) = set(SERVICES) - {service}
            environment["RELIAMQ_PROFILE"] = "production"
            environment[f"RELIAMQ_SERVICES__{other.upper()}__DATABASE"] = self._databases[other]
        self._environments[service] = environment

        for role in ["relay", *["run"] * self.workers, *(["web"] if service == "shop" else [])]:
            self._processes.append(self._start(service, role, environment))

        def unready() -> list[str]:
            new = [process for process in self._processes if process.environment is environment]
            return [str(process) for process in new if not process.is_ready()]

        self.wait(lambda: not unready(), lambda: f"not ready: {unready()}", every=0.5)
        self._stop(
            [each for each in self._processes if each.service == service and each.environment is not environment]
        )
        self.note(f"deployed {service}")

    def kill(self, services: Sequence[str] = SERVICES, count: int | None = None) -> None:
        """Kill all workers and relays of these services, or `count` random ones, and start replacements."""
        victims = [each for each in self._processes if each.service in services and each.role != "web"]
        for process in victims if count is None else random.sample(victims, count):
            process.kill()
            self.kills += 1
            self.note(f"killed {process}")
            self._replace(process)

    def is_ready(self) -> bool:
        """Return whether every process passes its readiness probe."""
        return all(process.is_ready() for process in self._processes)

    def _start(self, service: str, role: str, environment: Mapping[str, str]) -> Process:
        return Process(service, role, environment, self._folder / f"{next(self._numbers):03}-{service}-{role}.log")

    def _replace(self, process: Process) -> None:
        replacement = self._start(process.service, process.role, process.environment)
        self._processes[self._processes.index(process)] = replacement

    def _stop(self, processes: Sequence[Process]) -> None:
        for process in processes:
            self._processes.remove(process)
            self._stopping.append(process)
            process.terminate()

        self.wait(lambda: all(process.exit_code is not None for process in processes), lambda: "one does not stop")
        for process in processes:
            # A replacement of a killed worker may not have installed its signal handlers yet
            is_clean = process.exit_code == 0 or (self.kills and process.exit_code < 0 and process.role != "web")
            assert is_clean, f"{process} exited with code {process.exit_code}:\n{process.log.read_text()[-5000:]}"

    # --- the operator ----------------------------------------------------------------------------------------------

    def command(self, service: str, command: str, *arguments: str) -> str:
        """Run a `reliamq` command with the service's settings, and return its output."""
        output = self._folder / f"{next(self._numbers):03}-{service}-{command.replace(' ', '-')}.txt"
        line = reliamq_command(service, command, *arguments)
        with output.open("w") as file:
            process = subprocess.Popen(
                line, env=self._environments[service], cwd=self._folder, stdout=file, stderr=file
            )

        try:
            self.wait(lambda: process.poll() is not None, output.read_text)
        finally:
            process.kill()
            process.wait()

        self.note(f"ran {output.stem} {' '.join(arguments)}")
        assert process.returncode == 0, output.read_text()
        return output.read_text()

    def wait_for_status(self, service: str, condition: Callable[[dict[str, Any]], Any]) -> dict[str, Any]:
        """Watch `reliamq status` until the progress of the migration meets a condition, and return the progress."""
        output = self._folder / f"{next(self._numbers):03}-{service}-status.json"
        watch = Process(service, "status", self._environments[service], output)

        def find_match() -> dict[str, Any] | None:
            assert watch.exit_code is None, output.read_text()[-5000:]
            progress = [record["migration"] for record in read_records(output) if "migration" in record]
            return progress[-1] if progress and condition(progress[-1]) else None

        try:
            return self.wait(find_match, lambda: output.read_text()[-4000:], every=1)
        finally:
            watch.kill()

    def complete_migration(self, services: Sequence[str], broker: Broker, previous: Broker) -> None:
        """Remove `previous_broker` from each service when its status allows that, and then shut that broker down."""
        for service in services:
            self.wait_for_status(service, lambda migration: migration["is_complete"])
            self.deploy(service, broker)

        previous.kill()
        self.note(f"shut down {previous.name}")

    def finish(self) -> Books:
        """Stop the orders, replay the dead letters, and check that each message has had exactly its effects."""
        self.on_tick = lambda: None
        self._stop([process for process in self._processes if process.role == "web"])

        expected = {message.token for message in self.books().sent if message.kind == "dead letter"}
        assert expected, "the run was too short to have dead letters"

        def count_dead_letters() -> int:
            return len(json.loads(self.command("billing", "dead-letters list", "--json", "--limit", "9999")))

        self.wait(lambda: count_dead_letters() >= len(expected), lambda: f"{len(expected)} are expected", every=5)
        with self._connect("billing") as connection:
            connection.execute(ledger.fixes.insert().values(name="the bug"))
        self.command("billing", "dead-letters replay", "--all", "--yes")

        def describe_violations() -> str:
            violations = self.books().violations()
            return "\n".join(f"{len(found)} {word}: {found[:5]}" for word, found in violations.items())

        self.wait(lambda: "lost" not in self.books().violations(), describe_violations, every=1)
        for service in SERVICES:  # a duplicate may still be on its way
            self.wait(lambda service=service: self._is_idle(service), lambda: "messages remain", every=3)

        books = self.books()
        assert not books.violations(), describe_violations()

        kinds = Counter(message.kind for message in books.sent)
        results = Counter(effect.result for effect in books.effects if effect.result)
        self.note(
            f"passed: {len(books.effects)} effects, {self.kills} kills, sent {dict(kinds)}, sagas {dict(results)}"
        )
        return books

    def _is_idle(self, service: str) -> bool:
        status = json.loads(self.command(service, "status", "--json"))
        pending = sum(group["unfinished"] + (group["dead_letters"] or 0) for group in status["groups"])
        return not (pending or status["outbox"]["waiting"] or status["outbox"]["parked"] or status.get("findings"))

    # --- evidence --------------------------------------------------------------------------------------------------

    def books(self) -> Books:
        return read_books(self._databases)

    def complaints(self) -> list[str]:
        """Return the errors in the logs and the false alarms, apart from the handlers that fail on purpose."""
        return [
            f"{log.stem} {record.get('time', '')} {record['level']}: {record['message']}"
            for log in sorted(self._folder.glob("*.log"))
            for record in read_records(log)
            if _is_complaint(record)
        ]

    @contextmanager
    def _connect(self, service: str) -> Iterator[sa.Connection]:
        url = sa.make_url(self._databases[service]).set(drivername="postgresql+psycopg")
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            yield connection


def _is_complaint(record: Mapping[str, Any]) -> bool:
    if record["level"] == "warning":
        return record["logger"] in WATCHED_LOGGERS
    return record["level"] in ("error", "critical") and ON_PURPOSE not in json.dumps(record)
