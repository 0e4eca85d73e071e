"""Runs real workers with default settings on 30 topics of a slow in-memory broker, in virtual time.

The broker serves one request at a time. A request that has timed out is still served, so a client that reacts to
timeouts with more requests keeps the broker overloaded.

`python -m tests.system.simulation.slowness SEED` prints the figures of each fault.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from math import inf

import anyio
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from reliamq.spi import BrokerUnavailable, Rejected, Unconfirmed
from tests.support.memory_log import URL, FaultyLog, MemoryBroker, no_faults
from tests.system.simulation.processes import run_repeatably

TOPICS = 30
WORKERS = 3
RATE = 10
REQUEST_TIMEOUT_SECONDS = 5
WARM_UP_SECONDS = 10
SLOW_SECONDS = 60
FREEZE_SECONDS = 20
RECOVERY_SECONDS = 70
NORMAL_WAIT_SECONDS = 2


class Job(BaseModel):
    number: int


@dataclass
class Server:
    """The timing of the broker.

    Attributes:
        service_seconds: How long it works on a request.
        busy_until: When it has served all requests that have arrived.
    """

    round_trip_seconds: float = 0.002
    service_seconds: float = 0.0
    busy_until: float = 0.0
    requests: int = 0

    async def serve(self) -> None:
        self.requests += 1
        self.busy_until = max(self.busy_until, time.monotonic()) + self.service_seconds
        await asyncio.sleep(self.busy_until - time.monotonic())


class SlowConnection(FaultyLog):
    def __init__(self, broker: MemoryBroker, server: Server) -> None:
        super().__init__(broker, no_faults)
        self._server = server

    async def _call(self, operation: str, *arguments: object) -> object:
        with anyio.move_on_after(REQUEST_TIMEOUT_SECONDS) as timeout:
            await self._server.serve()
            if operation == "read":  # it waits for records
                timeout.deadline = inf
            return await super()._call(operation, *arguments)
        raise BrokerUnavailable(URL, "the request timed out")

    async def transmit(self) -> None:
        await asyncio.sleep(self._server.round_trip_seconds / 2)


Fault = Callable[[Server, float], AbstractAsyncContextManager[None]]
"""Takes the usual requests per second, runs the fault, and yields for the recovery."""


@asynccontextmanager
async def long_round_trips(server: Server, _: float) -> AsyncIterator[None]:
    server.round_trip_seconds += 2
    await asyncio.sleep(SLOW_SECONDS)
    server.round_trip_seconds -= 2
    yield


@asynccontextmanager
async def overloaded(server: Server, usual_rate: float) -> AsyncIterator[None]:
    server.service_seconds = 2 / usual_rate
    await asyncio.sleep(SLOW_SECONDS)
    server.service_seconds = 0
    yield


@asynccontextmanager
async def frozen_when_half_busy(server: Server, usual_rate: float) -> AsyncIterator[None]:
    server.service_seconds = 0.5 / usual_rate
    server.busy_until = time.monotonic() + FREEZE_SECONDS
    await asyncio.sleep(FREEZE_SECONDS)
    yield


FAULTS = {"latency": long_round_trips, "overload": overloaded, "freeze": frozen_when_half_busy}


@dataclass(frozen=True)
class Figures:
    """The outcome of a run.

    Attributes:
        done_meanwhile: The effects during the fault, as a fraction of the jobs that were due in it.
        load_meanwhile: The requests per second during the fault, as a multiple of the usual number.
        pause_seconds: The longest time without any effect during the fault.
        resume_seconds, normal_seconds: From the end of the fault until the next effect, and until no job was late.
    """

    done_meanwhile: float
    load_meanwhile: float
    pause_seconds: float
    resume_seconds: float
    normal_seconds: float
    lost: int
    reordered: int


class SlownessSimulation:
    """One run. The jobs of a topic have one key."""

    def __init__(self, fault: Fault, seed: int) -> None:
        self._fault = fault
        self._seed = seed
        self._broker = MemoryBroker()
        self._server = Server()
        self._due_at: dict[int, float] = {}
        self._handled_at: dict[int, float] = {}
        self._reordered = 0

    def run(self) -> Figures:
        results = []

        async def main() -> None:
            results.append(await self._main())

        run_repeatably(main, self._seed, can_freeze=False)
        return results[0]

    async def _main(self) -> Figures:
        stop = anyio.Event()
        async with self._create_app() as publisher, asyncio.TaskGroup() as tasks:
            for _ in range(WORKERS):
                tasks.create_task(self._work(stop))
            await asyncio.sleep(WARM_UP_SECONDS)
            publishing = [tasks.create_task(self._publish(publisher, topic)) for topic in range(TOPICS)]

            before = self._server.requests
            await asyncio.sleep(WARM_UP_SECONDS)
            usual_rate = (self._server.requests - before) / WARM_UP_SECONDS

            before = self._server.requests
            start = time.monotonic()
            async with self._fault(self._server, usual_rate):
                end = time.monotonic()
                load = (self._server.requests - before) / (end - start) / usual_rate
                await asyncio.sleep(RECOVERY_SECONDS)

            for task in publishing:
                task.cancel()
            figures = self._figures(start, end, load)
            stop.set()
        return figures

    def _figures(self, start: float, end: float, load: float) -> Figures:
        meanwhile = [at for at in self._handled_at.values() if start < at < end]
        due = {number: at for number, at in self._due_at.items() if at < time.monotonic() - NORMAL_WAIT_SECONDS}
        done_at = {number: self._handled_at.get(number, inf) for number in due}
        late = [at for number, at in done_at.items() if at - due[number] > NORMAL_WAIT_SECONDS]

        return Figures(
            done_meanwhile=round(len(meanwhile) / (RATE * (end - start)), 2),
            load_meanwhile=round(load, 2),
            pause_seconds=round(max(later - earlier for earlier, later in pairwise([start, *meanwhile, end])), 1),
            resume_seconds=round(min((at for at in done_at.values() if at > end), default=inf) - end, 1),
            normal_seconds=round(max([end, *late]) - end, 1),
            lost=sum(at == inf for at in done_at.values()),
            reordered=self._reordered,
        )

    def _create_app(self) -> Reliamq:
        backend = replace(self._broker.backend(), make_log=lambda: SlowConnection(self._broker, self._server))
        app = Reliamq(Settings(), backend=backend)
        for topic in range(TOPICS):
            app.topic(f"jobs-{topic}", Job, key=lambda job: str(job.number % TOPICS), groups=["workers"])
        return app

    async def _work(self, stop: anyio.Event) -> None:
        async def handle(job: Job) -> None:
            self._reordered += job.number >= TOPICS and job.number - TOPICS not in self._handled_at
            self._handled_at.setdefault(job.number, time.monotonic())

        app = self._create_app()
        for topic in list(app.topics.values()):
            app.handler(topic, group="workers", effects="repeatable")(handle)
        async with app:
            await app.run_worker(stop)

    async def _publish(self, app: Reliamq, topic: int) -> None:
        """Publish on a fixed schedule, and catch up after a delay."""
        first_at = time.monotonic() + random.uniform(0, TOPICS / RATE)
        for index in itertools.count():
            number = index * TOPICS + topic
            self._due_at[number] = first_at + index * TOPICS / RATE
            await asyncio.sleep(self._due_at[number] - time.monotonic())

            message = app.topics[f"jobs-{topic}"].message(Job(number=number))
            while True:
                with suppress(Rejected, Unconfirmed):
                    await app.publish(message)
                    break


if __name__ == "__main__":
    for name, fault in FAULTS.items():
        sys.stdout.write(f"{name}: {SlownessSimulation(fault, int(sys.argv[1])).run()}\n")
