"""Runs real workers with default settings on an in-memory broker, in virtual time, under seeded random faults.

A publisher creates a backlog, and keeps publishing while faults are injected. Then the faults end, and three
properties are checked:

- loss: when the broker reports no lag, every confirmed message has been handled.
- order: a handler starts only after the previous message with its key has been handled. Duplicates are allowed.
- progress: no job waits without a cause (see `causes.py`), the lag reaches zero within `RECOVERY_SECONDS`, and
  no consuming worker ends by itself.

`python -m tests.system.simulation.simulation SEED` prints the trace of a run.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Delivery, Reliamq, Settings
from reliamq.spi import BrokerUnavailable, Rejected, Unconfirmed
from tests.support.memory_log import Fault, FaultPolicy, FaultyLog, MemoryBroker
from tests.support.waiting import eventually
from tests.system.simulation.causes import LIMIT_SECONDS, LONGEST_HANDLER_SECONDS, Causes
from tests.system.simulation.processes import START_TIME, Process, current_process, run_repeatably
from tests.system.simulation.stopwatch import Stopwatch

SEED_VARIABLE = "SIMULATION_SEED"
REPLAY_COMMAND = ".venv/bin/pytest tests/system/simulation -k random_faults"

WORKERS = 3
KEYS = 12
BACKLOG = 180
MESSAGES = 240
FAULT_SECONDS = 60
LONGEST_FAULT_SECONDS = 20  # twice the default session timeout
RECOVERY_SECONDS = 60
HANDLER_ERROR_RATE = 0.08
LAST_FAILING_ATTEMPT = 3  # later retries would be non-blocking, and so would not keep the order
PACKET_LOSS_RATE = 0.02
FAULTS = ("crash", "restart", "freeze", "network partition", "broker outage")


class Job(BaseModel):
    number: int


class SimulationFailure(AssertionError):
    """A run has violated a property, or has ended with an error."""

    def __init__(self, seed: int, problem: str) -> None:
        super().__init__(f"{problem}\nSeed: {seed}\nReplay it with: {SEED_VARIABLE}={seed} {REPLAY_COMMAND}")


class Connection(FaultyLog):
    """A faulty connection with random latency."""

    def __init__(self, broker: MemoryBroker, policy: FaultPolicy, generator: random.Random) -> None:
        super().__init__(broker, policy)
        self._random = generator

    async def transmit(self) -> None:
        await asyncio.sleep(self._random.uniform(0.001, 0.03))


class Simulation:
    """One run, which its seed determines.

    Attributes:
        trace: Every fault, confirmation and handler call, with its time.
    """

    def __init__(self, seed: int, broker: MemoryBroker | None = None, *, fault_seconds: float = FAULT_SECONDS) -> None:
        self.trace: list[str] = []
        self._seed = seed
        self._random = random.Random(seed)
        self._broker = broker or MemoryBroker()
        self._fault_seconds = fault_seconds

        self._workers: dict[Process, anyio.Event] = {}  # each with the event that stops it
        self._worker_numbers = itertools.count(1)
        self._unreachable: list[Process | MemoryBroker] = []
        self._has_faults = False
        self._is_ending = False

        self._confirmed: set[int] = set()
        self._handled: set[int] = set()
        self._violations: list[str] = []
        self._causes = Causes(self._broker, self._workers, self._unreachable)
        self._stopwatch = Stopwatch(self._find_waiting, LIMIT_SECONDS, self._report)

    def run(self) -> None:
        """Run the simulation, and raise `SimulationFailure` for the first violation."""
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("socket.gethostname", lambda: process.name if (process := current_process()) else "")
                run_repeatably(self._main, self._seed)
        except Exception as error:
            raise SimulationFailure(self._seed, f"unexpected error: {error!r}") from error

        if self._violations:
            raise SimulationFailure(self._seed, self._violations[0])

    async def _main(self) -> None:
        async with self._create_app(None) as publisher, asyncio.TaskGroup() as tasks:
            await asyncio.gather(*(self._publish(publisher, number) for number in range(BACKLOG)))

            for _ in range(WORKERS):
                tasks.create_task(self._supervise())
            publishing = tasks.create_task(self._keep_publishing(publisher))

            async with self._stopwatch.running():
                if self._fault_seconds:
                    await self._inject_faults()
                await self._check_recovery(publisher)

            publishing.cancel()
            self._is_ending = True
            for worker in self._workers:
                worker.kill()

    def _record(self, event: str) -> None:
        self.trace.append(f"{time.time() - START_TIME:11.6f} {event}")

    def _report(self, violation: str) -> None:
        self._record(f"VIOLATION of {violation}")
        self._violations.append(violation)

    def _find_waiting(self) -> Iterator[tuple[str, str | None]]:
        """Yield the first unhandled job of each key. It is the cause for which the later ones wait."""
        first_jobs = {number % KEYS: number for number in sorted(self._confirmed - self._handled, reverse=True)}
        for key, number in first_jobs.items():
            yield f"job {number} after {self._causes.starts[key]} attempts for its key", self._causes.of(key)

    def _create_app(self, worker: Process | None) -> Reliamq:
        connect = partial(Connection, self._broker, partial(self._network_fault, worker), self._random)
        app = Reliamq(Settings(), backend=replace(self._broker.backend(), make_log=connect))
        app.topic("jobs", Job, key=lambda job: str(job.number % KEYS), groups=["workers"])
        return app

    async def _keep_publishing(self, app: Reliamq) -> None:
        longest_interval = self._fault_seconds / (MESSAGES - BACKLOG)
        for number in range(BACKLOG, MESSAGES):
            await asyncio.sleep(self._random.uniform(0, longest_interval))
            await self._publish(app, number)

    async def _publish(self, app: Reliamq, number: int) -> None:
        message = app.topics["jobs"].message(Job(number=number))
        while number not in self._confirmed:
            with suppress(Rejected, Unconfirmed):
                await app.publish(message)
                self._confirmed.add(number)
        self._record(f"job {number} is confirmed")

    async def _supervise(self) -> None:
        """Run one worker after another."""
        while not self._is_ending:
            stop = anyio.Event()
            worker = Process(f"worker {next(self._worker_numbers)}", partial(self._work, stop))
            self._workers[worker] = stop
            self._record(f"{worker.name} starts")

            await asyncio.wait([worker.task])
            del self._workers[worker]
            if not (worker.is_killed and worker.task.cancelled()):
                worker.task.result()
            await asyncio.sleep(self._random.uniform(0.1, 3))

    async def _work(self, stop: anyio.Event, worker: Process) -> None:
        app = self._create_app(worker)
        has_consumed = False

        @app.handler(app.topics["jobs"], group="workers", effects="repeatable")
        async def handle(job: Job, delivery: Delivery) -> None:
            nonlocal has_consumed
            has_consumed = True
            if not worker.is_killed:
                with self._causes.handling(worker, job.number % KEYS, delivery):
                    await self._handle(worker, job.number, delivery.attempt)

        try:
            async with app:
                await app.run_worker(stop)
        except* BrokerUnavailable:  # acceptable only during startup
            self._record(f"{worker.name} cannot reach the broker, and exits")

        if has_consumed and not (stop.is_set() or worker.is_killed):
            self._report(f"progress: {worker.name} has ended by itself")

    async def _handle(self, worker: Process, number: int, attempt: int) -> None:
        self._record(f"{worker.name} starts job {number}, attempt {attempt}")
        if number >= KEYS and number - KEYS not in self._handled:
            self._report(f"order: job {number} started before job {number - KEYS} was handled")

        await asyncio.sleep(self._random.uniform(0, LONGEST_HANDLER_SECONDS if self._has_faults else 0.1))

        if self._has_faults and attempt <= LAST_FAILING_ATTEMPT and self._random.random() < HANDLER_ERROR_RATE:
            self._record(f"handler error: {worker.name}, job {number}")
            raise RuntimeError("simulated handler error")

        if not worker.is_killed:
            self._record(f"{worker.name} has handled job {number}")
            self._handled.add(number)

    def _network_fault(self, worker: Process | None, operation: str, _arguments: tuple) -> Fault | None:
        if self._broker in self._unreachable or worker in self._unreachable or (worker and worker.is_killed):
            return Fault.LOST_REQUEST
        if not self._has_faults or self._random.random() >= PACKET_LOSS_RATE:
            return None

        fault = self._random.choice(list(Fault))
        self._causes.note_packet_loss(worker)
        self._record(f"{fault.value}: {worker.name if worker else 'publisher'}, {operation}")
        return fault

    async def _inject_faults(self) -> None:
        """Inject every kind of fault, and some again. They begin at random times, and may overlap."""
        self._has_faults = True
        await asyncio.gather(*map(self._inject, [*FAULTS, *self._random.choices(FAULTS, k=3)]))
        self._has_faults = False
        self._record("the faults have ended")

    async def _inject(self, fault: str) -> None:
        await asyncio.sleep(self._random.uniform(0, self._fault_seconds))
        worker = self._random.choice(list(await eventually(lambda: self._workers)))
        seconds = self._random.uniform(1, LONGEST_FAULT_SECONDS)

        match fault:
            case "crash":
                self._record(f"crash: {worker.name}")
                worker.kill()
            case "restart":
                self._record(f"restart: {worker.name}")
                self._workers[worker].set()
            case "freeze":
                self._record(f"freeze: {worker.name}, for {seconds:.1f} s")
                worker.freeze()
                await asyncio.sleep(seconds)
                worker.resume()
            case "network partition":
                self._record(f"network partition: {worker.name}, for {seconds:.1f} s")
                await self._disconnect(worker, seconds)
            case "broker outage":
                self._record(f"broker outage: for {seconds:.1f} s")
                await self._disconnect(self._broker, seconds)

    async def _disconnect(self, node: Process | MemoryBroker, seconds: float) -> None:
        self._unreachable.append(node)
        await asyncio.sleep(seconds)
        self._unreachable.remove(node)

    async def _check_recovery(self, app: Reliamq) -> None:
        async with self._broker.backend().status() as status:

            async def has_recovered() -> bool:
                if len(self._confirmed) < MESSAGES or any(stop.is_set() for stop in self._workers.values()):
                    return False
                (group,) = await status.read(app.specs())
                return group.unfinished == 0

            try:
                await eventually(has_recovered, RECOVERY_SECONDS)
            except TimeoutError:
                counts = f"{len(self._confirmed)} are confirmed and {len(self._handled)} handled"
                self._report(f"progress: no recovery within {RECOVERY_SECONDS} s; of {MESSAGES} jobs, {counts}")
                return

        if lost := sorted(self._confirmed - self._handled):
            self._report(f"loss: the lag is zero, but the jobs {lost} were never handled")


if __name__ == "__main__":
    simulation = Simulation(int(sys.argv[1]))
    try:
        simulation.run()
    finally:
        sys.stdout.writelines(f"{line}\n" for line in simulation.trace)
