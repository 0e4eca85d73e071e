"""Brokers and databases on which both versions run, and processes there."""

from __future__ import annotations

import re
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet
from sqlalchemy import insert, select

from reliamq.database import open_sync_engine
from tests.support.databases import MYSQL, database_url
from tests.system.upgrade.application import SHARED, accounts, effects, tables
from tests.system.upgrade.process import HAS_LEFT
from tests.system.upgrade.released import FIRST_RELEASE, LATEST_RELEASE, RELEASES, environment

LEASE_SECONDS = 6
"""Others take over from a killed process after it; a busy machine needs some of it for every step."""
TIMEOUT_SECONDS = 600


@dataclass(frozen=True)
class Effect:
    """One row of what handlers did."""

    group: str
    account: str
    number: int
    attempt: int
    version: str
    process: int
    connection: str | None
    message: str | None


class Running:
    """One process."""

    def __init__(self, log: Path, process: subprocess.Popen[bytes], surroundings: Surroundings) -> None:
        self.name, self.pid = log.stem, process.pid
        self._log, self._process, self._surroundings = log, process, surroundings

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until it is true.  Fails at once when the process has ended."""

        def is_true() -> bool:
            assert self._process.poll() is None, self._surroundings.logs()
            return bool(condition())

        self._surroundings.wait_until(is_true)

    def wait_until_it_has_left_its_work(self) -> None:
        """Retries, dead letters, a parked order are in their places."""
        self.wait_until(lambda: HAS_LEFT in self._log.read_text(errors="replace"))

    def wait_until_it_works(self) -> None:
        """Some effect was its own."""
        self.wait_until(lambda: any(one.process == self.pid for one in self._surroundings.effects()))

    def stop(self) -> None:
        """As a deployment does."""
        self._process.terminate()
        assert self._process.wait(TIMEOUT_SECONDS) == 0, self._surroundings.logs()

    def kill(self) -> None:
        """As a power cut does."""
        self._process.kill()
        self._process.wait()


class Surroundings:
    """A broker, a database and a folder that processes of both versions share.

    late_seconds: how long a retry waits that gives way to others.
    connection: the class of native connections that today's processes use instead of sessions, if any.
    """

    late_seconds = 4.0
    connection = ""

    def __init__(self, folder: Path, broker: str, database: str, leases: str | None) -> None:
        self.folder, self.database = folder, database
        self.topic = f"test-{uuid.uuid4()}"
        self._processes = ExitStack()
        self._logs: dict[int, Path] = {}
        self._settings = {
            "RELIAMQ_BROKER": broker,
            "RELIAMQ_DATABASE": database,
            "RELIAMQ_WORKER__LEASE": str(LEASE_SECONDS),
            "RELIAMQ_RELAY__LEASE": str(LEASE_SECONDS),
            "RELIAMQ_RELAY__POLL": "0.2",
            "RELIAMQ_RELAY__ATTEMPTS": "1",
            "RELIAMQ_OUTBOX__KEEP": "1h",
            **({} if leases is None else {"RELIAMQ_LEASES": leases}),
        }
        with open_sync_engine(database) as engine, engine.begin() as connection:
            tables.create_all(connection)
            connection.execute(insert(accounts), [{"name": name, "last": 0} for name in (*SHARED, "soon")])

    def start(self, version: str, name: str, role: str, *before: Running) -> Running:
        """Start a process of that version; killed at the end.

        role: ``leaves`` or ``serves``.  before: the one that it takes over from.
        """
        arguments = [self.topic, name, role, *(one.name for one in before)]
        path = self.folder / f"{name}.log"
        with path.open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.system.upgrade.process", *arguments],
                cwd=self.folder,
                env={
                    **environment(version),
                    **self._settings,
                    "RELIAMQ_SOURCE": f"service {name}",  # messages come from other services, too
                    "UPGRADE_LATE": str(self.late_seconds),
                    "UPGRADE_CONNECTION": self.connection if version == "today" else "",
                },
                stdout=log,
                stderr=log,
            )
        self._logs[process.pid] = path
        self._processes.callback(process.wait)
        self._processes.callback(process.kill)
        return Running(path, process, self)

    def logs(self) -> str:
        """What the processes said last."""
        last = {file.stem: file.read_text(errors="replace").splitlines()[-50:] for file in self.folder.glob("*.log")}
        return "\n".join(f"--- {name}\n" + "\n".join(lines) for name, lines in last.items())

    def was_unrecorded(self, effect: Effect) -> bool:
        """Return whether the log says that the attempt which had an external effect ended without a success.

        A process that stalls loses its partitions or its lease, or cannot reach the database in time. If that happens
        between the effect and its completion record, the handler runs again (I3).
        """
        message = re.escape(f"message {effect.message}")
        cancelled = rf"group '{effect.group}': .*lease of {message} .*lost, attempt ended"
        failed = rf"{message}\b.*, group {effect.group}, attempt {effect.attempt}: (?!RetryAfter|EffectBusy)"
        return bool(re.search(f"{cancelled}|{failed}", self._logs[effect.process].read_text(errors="replace")))

    def effects(self) -> list[Effect]:
        """In the order in which they happened."""
        with open_sync_engine(self.database) as engine, engine.connect() as connection:
            return [Effect(*row[1:]) for row in connection.execute(select(effects).order_by(effects.c.place))]

    def placed(self) -> dict[str, int]:
        """By account, how many orders were placed."""
        with open_sync_engine(self.database) as engine, engine.connect() as connection:
            return {one.name: one.last for one in connection.execute(select(accounts))}

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until it is true, while all processes run that were not ended."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            assert time.monotonic() < deadline, self.logs()
            time.sleep(0.5)

    def close(self) -> None:
        """End the processes that still run."""
        self._processes.close()


BROKERS = {
    "kafka": "?partitions=4&session_timeout_seconds=6&rebalance_timeout_seconds=10",
    "rabbitmq": "?lanes=4",
    "redis": "?lanes=4&member_timeout_seconds=3",
    "nats": "?shares=4&member_timeout_seconds=3",
    "postgresql": "?shares=4&member_timeout_seconds=3",
}
"""The settings of each: a share for each of the four processes that may run, and killed members are known soon."""
LATER_BROKERS = ("nats", "postgresql")
"""The brokers that the first release does not have."""


def case(release: str, broker: str, driver: str = "sqlite", *, slow: bool = False) -> ParameterSet:
    """Return the parameters ``release`` and ``surroundings`` of one test."""
    marks = [pytest.mark.soak] if slow else []
    if broker in BROKERS:
        marks.append(pytest.mark.xdist_group(broker))
    if driver in MYSQL.values:
        marks.extend(MYSQL.marks)

    return pytest.param(release, (broker, driver), marks=marks, id=f"{release}-{broker}-{driver}")


def brokers_of(release: str) -> list[str]:
    """Return the networked brokers that a release has."""
    return [broker for broker in BROKERS if release != FIRST_RELEASE or broker not in LATER_BROKERS]


CASES = [
    # Each broker runs against the release that introduced its format; ``make soak`` runs all other pairs
    *[case(FIRST_RELEASE, broker) for broker in brokers_of(FIRST_RELEASE)],
    *[case(LATEST_RELEASE, broker, slow=broker not in LATER_BROKERS) for broker in BROKERS],
    *[case(release, "embedded", "psycopg") for release in RELEASES],
    *[case(release, "embedded", driver, slow=True) for release in RELEASES for driver in ("sqlite", "aiomysql")],
]


@pytest.fixture
def surroundings(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Surroundings]:
    broker, driver = request.param
    url = f"embedded:///{tmp_path}/broker.db"
    if broker in BROKERS:
        cluster = request.getfixturevalue(broker)
        url = cluster.url + BROKERS[broker]
        if broker == "rabbitmq":  # else the audit of each start asks the port that RabbitMQ usually has
            url += f"&management_url={cluster.management_url}"
    shared = Surroundings(
        tmp_path, url, database_url(request, driver, tmp_path), leases=url if broker == "redis" else None
    )
    yield shared
    shared.close()
