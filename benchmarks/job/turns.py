"""The processes of one turn: either measured, or killed repeatedly."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

import anyio
import psycopg

from benchmarks.figures import cause_of
from benchmarks.job.implementations.shared import Job
from benchmarks.job.observer import COUNTS, POLL_SECONDS, observing
from benchmarks.job.phases import LoadGenerator
from benchmarks.job.workload import PRODUCER, Load

FORK = multiprocessing.get_context("fork")
NUMBERS_PER_PRODUCER = 1_000_000
"""Each restart of the producer begins a new range of order numbers."""

type Work = Callable[[LoadGenerator], Awaitable[object]]


class Turn:
    """Runs the phases of the load.

    Args:
        job: The contestant's implementation.
        embedded: The roles that run in the producer's process.
        load: The size of each phase.
        seed: Determines the arrival times.
    """

    def __init__(self, job: Job, embedded: Collection[str], load: Load, seed: int) -> None:
        self._job = job
        self._embedded = [role for role in job.roles if role in embedded]
        self._load = load
        self._seed = seed
        self._processes: dict[str, BaseProcess] = {}
        self._answers, self._sender = FORK.Pipe(duplex=False)

    def take(self) -> dict[str, Any]:
        """Return the `values` of each metric, or an `error`. All processes have exited when this returns."""
        with self._answers, self._sender:
            answer = self._run()
            self._stop(BaseProcess.terminate)
        return answer

    def _run(self) -> dict[str, Any]:
        self._start(lambda generator: generator.run(self._load))
        return self._wait(None)

    def _start(self, work: Work) -> None:
        self._tables_exist = FORK.Event()
        self._processes = {role: _fork(self._serve, role) for role in self._job.roles if role not in self._embedded}
        services = {role: process.pid for role, process in self._processes.items()}
        self._processes[PRODUCER] = _fork(self._produce, work, services, self._sender)

    def _wait(self, timeout: float | None) -> dict[str, Any]:
        """Return the producer's answer, an error if a process has exited, or an empty answer after the timeout."""
        roles = {process.sentinel: role for role, process in self._processes.items()}
        if not (ready := wait([self._answers, *roles], timeout)):
            return {}
        return self._answers.recv() if self._answers.poll() else {"error": f"its {roles[ready[0]]} exited"}

    def _stop(self, send_signal: Callable[[BaseProcess], None]) -> None:
        for process in reversed(self._processes.values()):
            send_signal(process)
        for process in self._processes.values():
            process.join()

    def _serve(self, role: str) -> None:
        self._tables_exist.wait()
        self._job.main(role)

    def _produce(self, work: Work, services: Mapping[str, int], answers: Connection) -> None:
        try:
            answers.send({"values": asyncio.run(self._run_producer(work, {PRODUCER: os.getpid(), **services}))})
        except Exception as error:
            traceback.print_exc()
            answers.send({"error": cause_of(error)})

    async def _run_producer(self, work: Work, processes: Mapping[str, int]) -> object:
        async with (
            observing(self._job.servers.database, processes) as observer,
            self._job.producer() as place,
            self._job.in_this_process(self._embedded),
        ):
            self._tables_exist.set()
            if not self._embedded:
                await observer.wait_until(self._job.ready_query)
            return await work(LoadGenerator(place, observer, self._seed))


class TurnWithKills(Turn):
    """Kills all processes under full load, and restarts them. After the last kill, they only finish the orders."""

    def _run(self) -> dict[str, Any]:
        for kill in range(self._load.kills):
            first_number = kill * NUMBERS_PER_PRODUCER
            self._start(partial(LoadGenerator.run_until_killed, first_number=first_number))
            if error := self._wait_for_full_load(first_number):
                return error
            self._stop(BaseProcess.kill)

        self._start(lambda generator: anyio.sleep_forever())
        return self._wait_for_redeliveries() or {"values": {}}

    def _wait_for_full_load(self, first_number: int) -> dict[str, Any]:
        """Wait until new orders pass through every process, so that no kill hits one that is still starting."""
        query = "SELECT count(*) FROM effects WHERE number >= %s"
        with psycopg.connect(self._job.servers.database, autocommit=True) as connection:
            while connection.execute(query, [first_number]).fetchone()[0] < self._load.orders_per_kill:
                if error := self._wait(POLL_SECONDS):
                    return error
        return {}

    def _wait_for_redeliveries(self) -> dict[str, Any]:
        """Wait until the counts stop changing. Even if no order is missing, a duplicate may still arrive."""
        previous = None
        deadline = time.monotonic()
        with psycopg.connect(self._job.servers.database, autocommit=True) as connection:
            while (counts := connection.execute(COUNTS).fetchone()) != previous or time.monotonic() < deadline:
                if counts != previous:
                    previous = counts
                    missing = counts[0]
                    deadline = time.monotonic() + (self._load.loss_seconds if missing else self._load.duplicate_seconds)
                if error := self._wait(10 * POLL_SECONDS):
                    return error
        return {}


def _fork(function: Callable[..., None], *arguments: object) -> BaseProcess:
    process = FORK.Process(target=function, args=arguments)
    process.start()
    return process
