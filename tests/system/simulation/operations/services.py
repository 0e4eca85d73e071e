"""Runs the processes of a service, as an orchestrator would."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable
from functools import cache, partial

import anyio

from reliamq import Reliamq, Settings
from reliamq.cli.output.errors import describe_error
from tests.system.simulation.operations.applications import Release, create_app
from tests.system.simulation.operations.groups import Groups
from tests.system.simulation.operations.servers import LAPTOP_BROKER, Database
from tests.system.simulation.operations.trace import Trace
from tests.system.simulation.processes import Process

RELAY = {"poll": "1s"}
"""The default of 50 ms would dominate the run time."""
READY_SECONDS = 10
RESTART_SECONDS = 5


async def wait_for(condition: Callable[[], object], seconds: float) -> bool:
    """Return whether a condition has become true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        await anyio.sleep(0.2)
    return True


class Replica:
    """A process with a worker and a relay, which restarts after an error of reliamq.

    Attributes:
        app: The application, while it is open.
        requests: Runs the web requests, which finish before the application closes.
    """

    def __init__(self, name: str, release: Release, create: Callable[[], Reliamq], trace: Trace) -> None:
        self.release = release
        self.app: Reliamq | None = None
        self.requests: asyncio.Queue[Callable | None] = asyncio.Queue()
        self._create = create
        self._trace = trace
        self._exit_reason = "it is starting"
        self._stop = anyio.Event()
        self.process = Process(name, self._supervise)

    def problems(self) -> tuple[str, ...]:
        """Return why the process is not ready."""
        health = self.app and self.app.health()
        return (
            health.not_ready
            if health and health.started
            else (self._exit_reason, *(health.not_ready if health else ()))
        )

    async def stop(self) -> None:
        self._stop.set()
        self.requests.put_nowait(None)
        await self.process.task
        self._trace.add(f"  {self.process.name} has stopped")

    async def _supervise(self, process: Process) -> None:
        while not self._stop.is_set():
            try:
                await self._serve()
            except Exception as error:
                if (reason := describe_error(error)) is None:
                    raise
                self._exit_reason = reason
                self._trace.add(f"    {process.name} exits: {reason}")
            finally:
                self.app = None

            with anyio.move_on_after(RESTART_SECONDS):
                await self._stop.wait()

    async def _serve(self) -> None:
        async with self._create() as self.app, anyio.create_task_group() as tasks:
            tasks.start_soon(self.app.run_worker, self._stop)
            tasks.start_soon(self.app.run_relay, self._stop)
            while request := await self.requests.get():
                tasks.start_soon(request, self.app)


class Service:
    """A service with its releases and processes.

    Attributes:
        releases: What has been deployed and not rolled back, ending with the current release.
        reverted: The release that has just been rolled back.
        laptops: The stray processes on its database.
        dropped_brokers: The brokers that a rollback has removed from its settings.
        peer: The other service.
    """

    peer: Service

    def __init__(self, name: str, release: Release, size: int, database: Database, trace: Trace) -> None:
        self.name = name
        self.database = database
        self.releases = [release]
        self.reverted: Release | None = None
        self.replicas: list[Replica] = []
        self.laptops: list[Replica] = []
        self.groups = Groups()
        self.dropped_brokers: set[str] = set()
        self._size = size
        self._settings = cache(self._create_settings)
        self._trace = trace
        self._numbers = itertools.count(1)

    @property
    def release(self) -> Release:
        return self.releases[-1]

    def create_app(self, release: Release) -> Reliamq:
        return create_app(self.name, release, self._settings(release.broker, release.previous_broker))

    def _create_settings(self, broker: str, previous_broker: str | None) -> Settings:
        return Settings(
            profile="production",
            source=self.name,
            broker=broker,
            previous_broker=previous_broker,
            database=self.database.url,
            services={self.peer.name: {"database": self.peer.database.url}},
            relay=RELAY,
        )

    def problems(self) -> list[str]:
        return [problem for replica in self.replicas for problem in replica.problems()]

    async def deploy(self, release: Release, overlap: float = 0) -> bool:
        if release != self.release:
            self.releases.append(release)
        self.reverted = None
        self.dropped_brokers -= release.brokers
        return await self.roll_out(overlap)

    async def roll_back(self, overlap: float) -> bool:
        self.reverted = self.releases.pop()
        self.dropped_brokers = (self.dropped_brokers | self.reverted.brokers) - self.release.brokers
        return await self.roll_out(overlap)

    async def roll_out(self, overlap: float = 0) -> bool:
        """Replace the processes one at a time, even if the new ones are not ready. Return whether they are.

        Args:
            overlap: For how many more seconds an old process runs beside its successor.
        """
        outdated = list(self.replicas)
        for _ in range(self._size):
            await self.add_replica(self.release)
            if outdated:
                await anyio.sleep(overlap)
                await self.remove_replica(outdated.pop(0))
        return not self.problems()

    async def add_replica(self, release: Release) -> Replica:
        """Start a process, and give it some time to become ready."""
        replica = self._start(self.name, release, partial(self.create_app, release))
        self.replicas.append(replica)
        if not await wait_for(lambda: not replica.problems(), READY_SECONDS):
            self._trace.add(f"  {replica.process.name} is not ready: {'; '.join(replica.problems())}")
        return replica

    async def remove_replica(self, replica: Replica) -> None:
        self.replicas.remove(replica)
        await replica.stop()

    def start_laptop(self, profile: str) -> None:
        settings = Settings(profile=profile, source=self.name, broker=LAPTOP_BROKER, database=self.database.url)
        create = partial(create_app, self.name, self.release, settings)
        self.laptops.append(self._start(f"{self.name}-laptop", self.release, create))

    async def stop(self) -> None:
        await _stop_all(self.replicas)

    async def stop_laptops(self) -> None:
        await _stop_all(self.laptops)

    def _start(self, prefix: str, release: Release, create: Callable[[], Reliamq]) -> Replica:
        name = f"{prefix}-{next(self._numbers)}"
        self._trace.add(f"  {name} starts with {release}")
        return Replica(name, release, create, self._trace)


async def _stop_all(replicas: list[Replica]) -> None:
    stopping = [replica.stop() for replica in replicas]
    replicas.clear()
    await asyncio.gather(*stopping)
