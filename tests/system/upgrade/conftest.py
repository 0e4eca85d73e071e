"""Runs processes of several versions on one broker and database."""

from __future__ import annotations

import re
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet
from sqlalchemy import insert, select

from reliamq.database import open_sync_engine
from tests.support.databases import MYSQL, database_url
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.upgrade.application import SHARED, accounts, effects, tables
from tests.system.upgrade.process import BACKLOG_STORED
from tests.system.upgrade.released import FIRST_RELEASE, LATEST_RELEASE, RELEASES, environment

LEASE_SECONDS = 6
"""How long it takes until another process takes over from a killed process."""
TIMEOUT_SECONDS = 600


@dataclass(frozen=True)
class Effect:
    """A row that a handler wrote."""

    group: str
    account: str
    number: int
    attempt: int
    version: str
    process: int
    connection: str | None
    message: str | None


class Process:
    """One process."""

    def __init__(self, log: Path, process: subprocess.Popen[bytes], deployment: Deployment) -> None:
        self.name = log.stem
        self.pid = process.pid
        self._log = log
        self._process = process
        self._deployment = deployment

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, and fail at once if the process exits."""

        def is_true() -> bool:
            assert self._process.poll() is None, self._deployment.logs()
            return bool(condition())

        wait_until(is_true, TIMEOUT_SECONDS, describe=self._deployment.logs)

    def wait_for_backlog(self) -> None:
        """Wait until the process has stored retries, dead letters and a parked outbox row."""
        self.wait_until(lambda: BACKLOG_STORED in self._log.read_text(errors="replace"))

    def wait_for_first_effect(self) -> None:
        """Wait until the process has handled a message."""
        self.wait_until(lambda: any(effect.process == self.pid for effect in self._deployment.effects()))

    def stop(self) -> None:
        """Shut down gracefully."""
        self._process.terminate()
        self.wait_for_success()

    def wait_for_success(self) -> None:
        assert self._process.wait(TIMEOUT_SECONDS) == 0, self._deployment.logs()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


class Deployment:
    """A broker, a database and a folder that processes of both versions share.

    Attributes:
        late_seconds: The delay of a non-blocking retry.
        connection: The class of native connections that today's processes use instead of sessions, if any.
    """

    late_seconds = 4.0
    connection = ""

    def __init__(self, folder: Path, broker: str, database: str, leases: str | None, durability: str | None) -> None:
        self.folder = folder
        self.database = database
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
            **({} if durability is None else {"RELIAMQ_DURABILITY": durability}),
        }
        with open_sync_engine(database) as engine, engine.begin() as connection:
            tables.create_all(connection)
            connection.execute(insert(accounts), [{"name": name, "last": 0} for name in (*SHARED, "soon")])

    def start(self, version: str, name: str, role: str, *before: Process) -> Process:
        """Start a process of a version. It is killed when the test ends.

        Args:
            version: See `environment`.
            name: Names the process and its log.
            role: `leaves` to store a backlog for a successor, or else `serves`.
            before: The process whose backlog it takes over.
        """
        arguments = [self.topic, name, role, *(process.name for process in before)]
        variables = {
            **environment(version),
            **self._settings,
            "RELIAMQ_SOURCE": f"service {name}",  # messages come from other services, too
            "UPGRADE_LATE": str(self.late_seconds),
            "UPGRADE_CONNECTION": self.connection if version == "today" else "",
        }
        return self.spawn(name, ["-m", "tests.system.upgrade.process", *arguments], variables)

    def spawn(self, name: str, arguments: Sequence[str], variables: Mapping[str, str]) -> Process:
        """Start Python with these arguments, and with exactly these environment variables."""
        path = self.folder / f"{name}.log"
        with path.open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments], cwd=self.folder, env=variables, stdout=log, stderr=log
            )
        self._logs[process.pid] = path
        self._processes.callback(process.wait)
        self._processes.callback(process.kill)
        return Process(path, process, self)

    def logs(self) -> str:
        """Return the end of each log."""
        last = {file.stem: file.read_text(errors="replace").splitlines()[-50:] for file in self.folder.glob("*.log")}
        return "\n".join(f"--- {name}\n" + "\n".join(lines) for name, lines in last.items())

    def was_unrecorded(self, effect: Effect) -> bool:
        """Return whether the log says that the attempt which had an external effect ended without a success.

        A process that stalls loses its partitions or its lease, or cannot reach the database in time. If that happens
        between the effect and its completion record, the handler runs again (I3).
        """
        message = re.escape(f"message {effect.message}")
        listed = rf"messages? (\S+, )*{re.escape(str(effect.message))},?"
        cancelled = rf"group '{effect.group}': .*lease of {listed} .*lost, attempt ended"
        failed = rf"{message}\b.*, group {effect.group}, attempt {effect.attempt}: (?!RetryAfter|EffectBusy)"
        return bool(re.search(f"{cancelled}|{failed}", self._logs[effect.process].read_text(errors="replace")))

    def effects(self) -> list[Effect]:
        """Return the effects in chronological order."""
        with open_sync_engine(self.database) as engine, engine.connect() as connection:
            return [Effect(*row[1:]) for row in connection.execute(select(effects).order_by(effects.c.place))]

    def placed(self) -> dict[str, int]:
        """Return the number of orders of each account."""
        with open_sync_engine(self.database) as engine, engine.connect() as connection:
            return {account.name: account.last for account in connection.execute(select(accounts))}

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
"""One partition for each of up to four processes, and quick detection of killed consumers, in the released spelling."""
LATER_BROKERS = ("nats", "postgresql")
"""The brokers that the first release does not have."""


def case(release: str, broker: str, driver: str = "sqlite", *, soak: bool = False) -> ParameterSet:
    """Return the parameters ``release`` and ``deployment`` of one test."""
    marks = [pytest.mark.soak] if soak else [pytest.mark.full("upgrade")]
    if broker in BROKERS:
        marks.append(pytest.mark.xdist_group(broker))
    if driver in MYSQL.values:
        marks.extend(MYSQL.marks)

    return pytest.param(release, (broker, driver), marks=marks, id=f"{release}-{broker}-{driver}")


def brokers_of(release: str) -> list[str]:
    """Return the networked brokers that a release has."""
    return [broker for broker in BROKERS if release != FIRST_RELEASE or broker not in LATER_BROKERS]


CASES = [
    # Each broker runs against the release that introduced its format, and the latest; `make soak` runs all other pairs
    *[case(FIRST_RELEASE, broker) for broker in brokers_of(FIRST_RELEASE)],
    *[case(RELEASES[1], broker, soak=broker not in LATER_BROKERS) for broker in BROKERS],
    *[case(release, broker, soak=release != LATEST_RELEASE) for release in RELEASES[2:] for broker in BROKERS],
    *[case(release, "embedded", "psycopg") for release in RELEASES],
    *[case(release, "embedded", driver, soak=True) for release in RELEASES for driver in ("sqlite", "aiomysql")],
]


def url_of(broker: str, cluster: Cluster) -> str:
    """Return the URL of a broker with all its settings."""
    return cluster.url + BROKERS[broker] + "".join(f"&{name}={value}" for name, value in cluster.options.items())


@pytest.fixture
def deployment(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Deployment]:
    broker, driver = request.param
    url = f"embedded:///{tmp_path}/broker.db"
    durability = None
    if broker in BROKERS:
        cluster = request.getfixturevalue(broker)
        url = url_of(broker, cluster)
        durability = cluster.durability

    leases = url if broker == "redis" else None
    shared = Deployment(tmp_path, url, database_url(request, driver, tmp_path), leases, durability)
    yield shared
    shared.close()
