"""Starts and stops the service's processes, and describes their state after a failure."""

from __future__ import annotations

import compileall
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.integrations.cli import RELIAMQ
from tests.support.servers.postgresql import PostgresqlServer
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until
from tests.system.scale.database import Database, fresh_database
from tests.system.scale.processes import ProbedProcess, Process, WebProcess
from tests.system.upgrade.released import environment

APP = "tests.system.scale.service:app"
LOGS = ROOT / "build" / "server-logs"
POLL_SECONDS = 0.25
LOGGED_PROBLEM = re.compile(r"^(?! ).*?((?:WARNING|ERROR|CRITICAL|FATAL|\w+Error\b).*)", re.MULTILINE)
AUDIT_SUMMARY = "the audit of the broker found"
"""Each start repeats this warning about the configuration of the tests' servers."""


class Deployment:
    """The service's processes, with the production profile. `deployed` describes the arguments.

    Attributes:
        folder: Has the logs. It stays until the next deployment with the same name.
    """

    def __init__(self, name: str, database: Database, topics: int, broker: str, durability: str, version: str) -> None:
        self.database = database
        self.topics = topics
        self.folder = LOGS / f"scale-{name}"
        self._started: list[Process] = []
        self._running: list[Process] = []
        self._numbers: Counter[str] = Counter()

        inherited = {key: value for key, value in environment(version).items() if not key.startswith("RELIAMQ_")}
        self._environment = inherited | {
            "PYTHONDONTWRITEBYTECODE": "",
            "RELIAMQ_PROFILE": "production",
            "RELIAMQ_BROKER": broker,
            "RELIAMQ_DURABILITY": durability,
            "RELIAMQ_DATABASE": database.url,
            "RELIAMQ_UVLOOP": "false",  # only the benchmarks' environment has it
            "SCALE_TOPICS": " ".join(f"{name}-{number}" for number in range(topics)),
        }

        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        for source in set(inherited["PYTHONPATH"].split(os.pathsep)) - {str(ROOT)}:
            compileall.compile_dir(source, quiet=1)

    def set(self, **variables: str) -> None:
        """Set environment variables for the processes that start from now on."""
        self._environment |= variables

    def declare(self) -> None:
        self.run_to_end("declare", [*RELIAMQ, "declare", APP])

    def run_to_end(self, name: str, command: Sequence[str]) -> None:
        process = self.start(name, command)
        self._running.remove(process)
        self.wait(process.has_finished, f"the exit of {name}")

    def start(self, name: str, command: Sequence[str]) -> Process:
        return self._add(Process(name, command, self._environment_of(name), self.folder))

    def start_worker(self, *options: str) -> Process:
        name = self._next_name("worker")
        return self.start(name, [*RELIAMQ, "run", APP, f"--health-file={name}.health", *options])

    def start_probed_worker(self, *options: str) -> ProbedProcess:
        """Start a worker whose readiness is read from `/readyz`."""
        name = self._next_name("worker")
        return self._add(ProbedProcess(name, [*RELIAMQ, "run", APP, *options], self._environment_of(name), self.folder))

    def start_web(self) -> WebProcess:
        name = self._next_name("web")
        return self._add(WebProcess(name, self._environment_of(name) | {"SCALE_RELAY": "here"}, self.folder))

    def start_producer(self) -> WebProcess:
        """Start a web process without a relay, after a worker. It has another role, so the statistics leave it out."""
        variables = {
            key: value.replace(self.database.url, self.database.superuser_url)
            for key, value in self._environment_of("producer").items()
        }
        return self._add(WebProcess("producer", variables | {"SCALE_RELAY": "apart"}, self.folder))

    def stop(self, *processes: Process) -> None:
        """Send SIGTERM, and wait for clean exits."""
        for process in processes:
            process.check_running()
            self._running.remove(process)
            process.terminate()
        for process in processes:
            self.wait(process.has_finished, f"the exit of {process.name}")

    def kill(self) -> None:
        for process in self._started:
            process.kill()

    def wait(
        self,
        condition: Callable[[], object],
        subject: str,
        seconds: float = PROGRAM_TIMEOUT_SECONDS,
        interval: float = POLL_SECONDS,
    ) -> None:
        """Wait for a condition. Raise `ProcessFailed` as soon as any process fails."""

        def is_met() -> object:
            for process in self._running:
                process.check_running()
            return condition()

        wait_until(is_met, seconds, describe=lambda: f"while waiting for {subject}", interval=interval)

    def wait_until_ready(self, *processes: Process) -> None:
        for process in processes:
            self.wait(process.is_ready, f"{process.name} to be ready")

    def wait_for_effects(self, numbers: Collection[int]) -> None:
        """Wait until these events have their effects, for as long as there is progress."""

        def is_below(count: int) -> bool:
            return len(self.database.pending(numbers)) < count

        while pending := self.database.pending(numbers):
            time.sleep(POLL_SECONDS)
            subject = f"{len(pending)} lost or stuck events, such as {pending[:10]}"
            self.wait(partial(is_below, len(pending)), subject, TIMEOUT_SECONDS)

    def run_for(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= end, "the end of a period")

    def describe(self) -> str:
        """Return the connections, the processes that are not ready, and the most frequent problems in the logs."""
        lines = [f"The logs are in {self.folder}", f"Connections now: {format_counts(self.database.sessions())}"]
        lines += [f"{process.name}: {process.health()[:500]}" for process in self._running if not process.is_ready()]

        problems = self.logged_problems() + _problems_in(self.database.log)
        lines += [f"{count} x {problem}" for problem, count in problems.most_common(15)]
        return "\n".join(lines)

    def logged_problems(self) -> Counter[str]:
        """Count the warnings and errors of all processes, with `N` for each word that has a digit."""
        return sum((_problems_in(process.log) for process in self._started), Counter())

    def _next_name(self, role: str) -> str:
        self._numbers[role] += 1
        return f"{role}-{self._numbers[role]:02}"

    def _environment_of(self, name: str) -> dict[str, str]:
        return self._environment | {"SCALE_PROCESS": name, "PGAPPNAME": name}

    def _add(self, process: Process) -> Process:
        self._started.append(process)
        self._running.append(process)
        return process


def _problems_in(log: Path) -> Counter[str]:
    problems = [line for line in LOGGED_PROBLEM.findall(log.read_text(errors="replace")) if AUDIT_SUMMARY not in line]
    return Counter(re.sub(r"\w*\d\w*", "N", problem)[:300] for problem in problems)


def format_counts(counts: Counter[str]) -> str:
    return f"{counts.total()} ({', '.join(f'{name}: {count}' for name, count in sorted(counts.items()))})"


@contextmanager
def deployed(
    name: str,
    server: PostgresqlServer,
    topics: int,
    broker: str | None = None,
    durability: str = "fsynced",
    *,
    version: str = "today",
) -> Iterator[Deployment]:
    """Yield a deployment without processes, and kill them afterwards. An error gets a note with its description.

    Args:
        name: Names the topics and the folder of the logs.
        server: A server from `database_server`, on which it gets a new database.
        topics: The number of topics.
        broker: The broker's URL. By default, the database is the broker.
        durability: The value of that setting which the broker provides.
        version: The version of reliamq: `today` or a commit.
    """
    with fresh_database(server) as database:
        deployment = Deployment(name, database, topics, broker or database.url, durability, version)
        try:
            yield deployment
        except Exception as error:
            error.add_note(deployment.describe())
            raise
        finally:
            deployment.kill()
            shutil.copyfile(database.log, deployment.folder / "postgresql.log")
