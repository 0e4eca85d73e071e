"""Takes a turn for each line of JSON on stdin, and answers with a line of JSON.

This process only imports libraries. It forks new processes for each turn, which therefore start quickly, and leave
nothing behind that could disturb another contestant's turn.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import multiprocessing
import os
import pkgutil
import sys
import traceback
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

from benchmarks.figures import cause_of
from benchmarks.job.implementations.shared import Job
from benchmarks.job.observer import observing
from benchmarks.job.phases import LoadGenerator
from benchmarks.job.workload import PRODUCER, Load, Servers

FORK = multiprocessing.get_context("fork")


class Turn:
    """The processes of one turn.

    Args:
        job: The contestant's implementation.
        one_process: Whether the relay and the worker run in the producer's process.
        load: The size of each phase.
        seed: Determines the arrival times.
    """

    def __init__(self, job: Job, one_process: bool, load: Load, seed: int) -> None:
        self._job = job
        self._one_process = one_process
        self._load = load
        self._seed = seed
        self._tables_exist = FORK.Event()

    def take(self) -> dict[str, Any]:
        """Return the `values` of each metric, or an `error`. All processes have exited when this returns."""
        processes = {role: _fork(self._serve, role) for role in (() if self._one_process else self._job.roles)}
        services = {role: process.pid for role, process in processes.items()}
        receiver, sender = FORK.Pipe(duplex=False)
        with receiver, sender:
            processes[PRODUCER] = _fork(self._produce, services, sender)

            roles = {process.sentinel: role for role, process in processes.items()}
            ready = wait([receiver, *roles])
            answer = receiver.recv() if receiver.poll() else {"error": f"its {roles[ready[0]]} exited"}

        _stop(processes.values())
        return answer

    def _serve(self, role: str) -> None:
        self._tables_exist.wait()
        self._job.main(role)

    def _produce(self, services: Mapping[str, int], answers: Connection) -> None:
        try:
            answers.send({"values": asyncio.run(self._measure({PRODUCER: os.getpid(), **services}))})
        except Exception as error:
            traceback.print_exc()
            answers.send({"error": cause_of(error)})

    async def _measure(self, processes: Mapping[str, int]) -> dict[str, list[float]]:
        async with (
            observing(self._job.servers.database, processes) as observer,
            self._job.producer() as place,
            self._job.in_this_process() if self._one_process else nullcontext(),
        ):
            self._tables_exist.set()
            if not self._one_process:
                await observer.wait_until(self._job.ready_query)
            return await LoadGenerator(place, observer, self._seed).run(self._load)


def _fork(function: Callable[..., None], *arguments: object) -> BaseProcess:
    process = FORK.Process(target=function, args=arguments)
    process.start()
    return process


def _stop(processes: Collection[BaseProcess]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        process.join()


def main(implementation: str) -> None:
    logging.basicConfig(level=logging.ERROR)
    answers = sys.stdout
    sys.stdout = sys.stderr  # a library's output must not be mistaken for an answer

    job_class = pkgutil.resolve_name(implementation)
    gc.freeze()  # otherwise the first garbage collection in each child would copy all of this memory
    for line in sys.stdin:
        request = json.loads(line)
        job = job_class(Servers(**request["servers"]), **request["options"])
        turn = Turn(job, request["one_process"], Load(**request["load"]), request["seed"])
        print(json.dumps(turn.take()), file=answers, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
