"""Moves a topic back and forth between two in-memory brokers, in virtual time, under seeded random faults.

Two services consume the topic, and any of their processes publishes the next message of a key. Processes start with the
old settings, the new ones or exchanged URLs, and the topic may get more partitions first. In the end, the operator
finishes the migration and shuts the previous broker down. Two properties are checked:

- order: each group first handles a message after the previous one with its key.
- loss: when the status says that `previous_broker` can be removed, no message still needs that broker.

`python -m tests.system.simulation.migration SEED` prints the trace of a run.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Delivery, Reliamq, Settings
from reliamq.deployment.migration.repartition import resize_topic
from reliamq.deployment.registry.snapshot import read_snapshot
from reliamq.logkit.metadata import LogMetadata
from reliamq.spi import BrokerUnavailable, Capabilities, Durability, Rejected, ReliamqError, Unconfirmed
from tests.support.leases import shorten_extended_lease
from tests.support.memory_log import Fault, MemoryBroker
from tests.support.waiting import eventually
from tests.system.simulation.processes import START_TIME, Process, run_repeatably
from tests.system.simulation.simulation import Connection

OLD = "memory-log://old"
NEW = "memory-log://new"
CAPABILITIES = Capabilities(
    Durability.FSYNCED, networked=True, survives_restart=False, default_durability=Durability.FSYNCED
)
SERVICES = ("shop", "billing")
KEYS = 3
FAULTS = ("crash", "freeze", "network partition", "broker outage", "old settings", "slow metadata", "no metadata")
FAULT_RATES = {"announced": 0.02, "holding": 0.3, "resizing": 0.5}
IDLE_FAULT_RATE = 0.004
LEASE_SECONDS = 40
"""The extended lease, which is shortened so that faults can outlast it."""
PHASE_SECONDS = 110
LONGEST_FAULT_SECONDS = 60
SLOWEST_METADATA_SECONDS = 30
RECOVERY_SECONDS = 600
HANDLER_ERROR_RATE = 0.03
PUBLISH_SECONDS = 8
"""After this long, another process publishes the same message, as a relay takes over a lease."""

Urls = tuple[str, str | None]


class Job(BaseModel):
    key: int
    number: int


class MigrationSimulation:
    """One run, which its seed determines.

    Attributes:
        trace: Every fault and deploy, with its time.
        violations: The violated properties.
    """

    def __init__(self, seed: int) -> None:
        self.trace: list[str] = []
        self.violations: list[str] = []
        self._seed = seed
        self._random = random.Random(seed)
        self._brokers = {OLD: MemoryBroker(), NEW: MemoryBroker()}
        self._urls: dict[str, Urls] = dict.fromkeys(SERVICES, (OLD, None))
        self._processes: dict[Process, tuple[str, anyio.Event]] = {}
        self._numbers = itertools.count(1)
        self._unreachable: list[tuple[Process | None, str]] = []
        self._metadata_faults: dict[Process, str] = {}
        self._creating: Process | None = None

        self._jobs = asyncio.Queue[tuple[Job, asyncio.Event]]()
        self._is_publishing = True
        self._confirmed = [0] * KEYS
        self._handled = defaultdict[tuple[str, int], int](int)

    def run(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("reliamq.brokers.factory.open_backend", lambda url, _: self._backend(url, self._creating))
            shorten_extended_lease(patch, LEASE_SECONDS)
            # Publishing without any lease is a known limit: LIMIT_UNREADABLE_METADATA in the model
            patch.setattr("reliamq.deployment.registry.watcher.Watcher._fail_open", lambda *_: None)
            for name in ("read", "write"):
                patch.setattr(LogMetadata, name, self._with_faults(getattr(LogMetadata, name)))
            run_repeatably(self._main, self._seed)

    async def _main(self) -> None:
        for service in SERVICES:
            self._deploy(service, (OLD, None))
        await anyio.sleep(5)
        producers = asyncio.gather(*(self._produce(key) for key in range(KEYS)))

        try:
            if self._random.random() < 0.5:
                await asyncio.gather(self._repartition(), self._inject_faults(LEASE_SECONDS + 30))
            for urls in self._random.choice([[(NEW, OLD)], [(NEW, OLD), (OLD, NEW)]]):
                await asyncio.gather(self._roll_out(urls), self._inject_faults(PHASE_SECONDS))

            await self._finish()
            await producers
            await eventually(self._is_everything_handled, RECOVERY_SECONDS, describe=lambda: self._handled)
        finally:
            producers.cancel()
            processes = list(self._processes)
            for process in processes:
                process.kill()
            await asyncio.gather(producers, *(process.task for process in processes), return_exceptions=True)

    async def _finish(self) -> None:
        broker, previous = self._urls[SERVICES[0]]
        for service in SERVICES:
            self._deploy(service, (broker, previous))

        self._creating = None
        operator = self._create_app(SERVICES[0], (broker, previous), None)
        lines: list[str] = []

        async def is_complete() -> bool:
            await anyio.sleep(3)
            migration = (await operator.status()).migration
            lines[:] = migration.lines()
            return migration.is_complete

        await eventually(is_complete, RECOVERY_SECONDS, describe=lambda: "\n".join(lines))
        self._log("previous_broker can be removed")
        self._unreachable.append((None, previous))
        for service in SERVICES:
            self._deploy(service, (broker, None))

        await anyio.sleep(10)
        self._is_publishing = False

    def _is_everything_handled(self) -> bool:
        return all(self._handled[service, key] >= self._confirmed[key] for service in SERVICES for key in range(KEYS))

    # --- the operator ----------------------------------------------------------------------------------------------

    async def _roll_out(self, urls: Urls) -> None:
        if self._random.random() < 0.5:  # it misses the whole cutover
            straggler = self._random.choice(list(self._processes))
            self._log(f"freeze: {straggler.name}")
            straggler.freeze()
            asyncio.get_running_loop().call_later(PHASE_SECONDS - 1, straggler.resume)

        for service in self._random.sample(SERVICES, len(SERVICES)):
            await anyio.sleep(self._random.uniform(0, 10))
            self._deploy(service, urls)

    def _deploy(self, service: str, urls: Urls) -> None:
        self._log(f"deploy {service} with {urls}")
        self._urls[service] = urls
        for its_service, stop in self._processes.values():
            if its_service == service:
                stop.set()

        for _ in range(2):
            self._start(service, urls)

    async def _repartition(self) -> None:
        async def run(process: Process) -> None:
            with suppress(ReliamqError):
                await resize_topic(self._backend(OLD, process), "jobs", 16, 30, self._log)

        command = Process("repartition", run)
        if self._random.random() < 0.5:  # it keeps publishing, and misses the plan
            await self._inject("no metadata", LEASE_SECONDS + 15)
        else:
            await anyio.sleep(LEASE_SECONDS + 15)

        await anyio.sleep(self._random.uniform(0, 15))
        command.kill()
        await asyncio.gather(command.task, return_exceptions=True)

    async def _inject_faults(self, seconds: float) -> None:
        """Inject faults now and then, and mostly while a route is changing."""
        deadline = time.monotonic() + seconds
        async with asyncio.TaskGroup() as tasks:
            while time.monotonic() < deadline:
                await anyio.sleep(0.5)
                phases = [await self._phase_on(broker) for broker in self._brokers.values()]
                if self._random.random() < max(FAULT_RATES.get(phase, IDLE_FAULT_RATE) for phase in phases):
                    self._log(f"the routes are {phases}")
                    tasks.create_task(self._inject(self._random.choice(FAULTS)))

    async def _phase_on(self, broker: MemoryBroker) -> str | None:
        route = (await read_snapshot(broker.backend())).route_of("jobs")
        return route and route.phase

    async def _inject(self, fault: str, seconds: float | None = None) -> None:
        process = self._random.choice(list(self._processes))
        service, stop = self._processes[process]
        broker = self._random.choice([OLD, NEW])
        seconds = seconds or self._random.uniform(1, LONGEST_FAULT_SECONDS)
        self._log(f"{fault}: {process.name}, {broker}, {seconds:.0f} s")

        if fault == "crash":
            process.kill()
            if not stop.is_set():
                self._start(service, self._urls[service])
        elif fault == "freeze":
            process.freeze()
            await anyio.sleep(seconds)
            process.resume()
        elif fault == "old settings":
            stop = self._start(service, (OLD, None))
            await anyio.sleep(seconds)
            stop.set()
        elif fault.endswith("metadata"):
            self._metadata_faults[process] = fault
            await anyio.sleep(seconds)
            self._metadata_faults.pop(process, None)
        else:
            cut = (process if fault == "network partition" else None, broker)
            self._unreachable.append(cut)
            await anyio.sleep(seconds)
            self._unreachable.remove(cut)

    # --- processes -------------------------------------------------------------------------------------------------

    def _start(self, service: str, urls: Urls) -> anyio.Event:
        stop = anyio.Event()
        process = Process(f"{service}-{next(self._numbers)}", partial(self._serve, service, urls, stop))
        self._processes[process] = (service, stop)
        process.task.add_done_callback(lambda _: self._processes.pop(process))
        return stop

    async def _serve(self, service: str, urls: Urls, stop: anyio.Event, process: Process) -> None:
        while not stop.is_set():
            app = self._create_app(service, urls, process)
            try:
                async with app, anyio.create_task_group() as tasks:
                    for _ in range(KEYS):
                        tasks.start_soon(self._publish, app, process)
                    await app.run_worker(stop)
                    tasks.cancel_scope.cancel()
            except* BrokerUnavailable:
                self._log(f"{process.name} cannot start")

    def _create_app(self, service: str, urls: Urls, process: Process | None) -> Reliamq:
        app = Reliamq(Settings(broker=urls[0], previous_broker=urls[1], source=service))
        jobs = app.topic("jobs", Job, key=lambda job: job.key, groups=list(SERVICES))
        self._creating = process
        assert app.backend

        @app.handler(jobs, group=service, effects="repeatable")
        async def handle(job: Job, delivery: Delivery) -> None:
            await anyio.sleep(self._random.expovariate(2))
            if delivery.attempt < 3 and self._random.random() < HANDLER_ERROR_RATE:
                raise RuntimeError("a transient error")

            last = self._handled[service, job.key]
            if job.number > last + 1:
                self.violations.append(f"order: {service} has handled {job} after {last}")
                self._log(self.violations[-1])
            self._handled[service, job.key] = max(last, job.number)

        return app

    def _backend(self, url: str, process: Process | None):
        def policy(operation: str, arguments: tuple) -> Fault | None:
            is_cut = (None, url) in self._unreachable or (process, url) in self._unreachable
            return Fault.LOST_REQUEST if is_cut or (process is not None and process.is_killed) else None

        def connect() -> Connection:
            connection = Connection(self._brokers[url], policy, self._random)
            connection.process = process
            return connection

        return replace(self._brokers[url].backend(), url=url, capabilities=CAPABILITIES, make_log=connect)

    def _with_faults(self, request):
        """Make a method of the metadata slow or failing, while the broker accepts the messages of the same process."""

        async def suffer(process: Process | None) -> None:
            if self._metadata_faults.get(process) == "no metadata":
                raise BrokerUnavailable("the metadata", "it has no leader")
            if process in self._metadata_faults:
                await anyio.sleep(self._random.uniform(0, SLOWEST_METADATA_SECONDS / 2))

        async def faulty_request(metadata: LogMetadata, *arguments, **options):
            process = getattr(metadata._log, "process", None)
            await suffer(process)
            result = await request(metadata, *arguments, **options)
            await suffer(process)
            return result

        return faulty_request

    # --- publishing ------------------------------------------------------------------------------------------------

    async def _produce(self, key: int) -> None:
        """Have one message after another published, each by whichever process takes it."""
        while self._is_publishing:
            job = Job(key=key, number=self._confirmed[key] + 1)
            confirmed = asyncio.Event()
            while not confirmed.is_set():
                self._jobs.put_nowait((job, confirmed))
                with anyio.move_on_after(PUBLISH_SECONDS):
                    await confirmed.wait()

            self._confirmed[key] = job.number
            await anyio.sleep(self._random.expovariate(1))

    async def _publish(self, app: Reliamq, process: Process) -> None:
        while True:
            job, confirmed = await self._jobs.get()
            with suppress(Rejected, Unconfirmed):
                if not confirmed.is_set():
                    await app.topics["jobs"].publish(job, id=f"{job.key}-{job.number}")
                    if not process.is_killed:
                        confirmed.set()

    def _log(self, text: str) -> None:
        self.trace.append(f"{time.time() - START_TIME:8.2f} {text}")


if __name__ == "__main__":
    simulation = MigrationSimulation(int(sys.argv[1]))
    try:
        simulation.run()
    finally:
        print(*simulation.trace, sep="\n")  # noqa: T201
