"""Controls the processes that run `benchmarks.job.deployment`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict

from tests import ROOT
from tests.system.upgrade.released import environment

from benchmarks.job.contestants import Contestant
from benchmarks.job.workload import Load, Servers

MAX_ANSWER_BYTES = 2**24


class TurnFailed(Exception):
    """A contestant raised an exception, exited or timed out."""


class Deployments:
    """One process for each implementation and version. It starts on demand, and uses no CPU between turns.

    Args:
        timeout: The seconds that one turn may take.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._processes: dict[tuple[str, str], asyncio.subprocess.Process] = {}

    async def take_turn(
        self, contestant: Contestant, servers: Servers, load: Load, seed: int
    ) -> Mapping[str, list[float]]:
        """Return the values of each metric. The turn's processes have exited, also after an error.

        Raises:
            TurnFailed: The turn did not finish.
        """
        key = (contestant.job, contestant.version)
        if key not in self._processes:
            self._processes[key] = await _start(contestant)

        request = {
            "options": contestant.options,
            "embedded": contestant.embedded,
            "servers": asdict(servers),
            "load": asdict(load.only(contestant.phases)),
            "seed": seed,
        }
        try:
            return await self._ask(self._processes[key], request)
        except BaseException:
            await _kill(self._processes.pop(key))
            raise

    async def close(self) -> None:
        while self._processes:
            await _kill(self._processes.popitem()[1])

    async def _ask(self, process: asyncio.subprocess.Process, request: object) -> Mapping[str, list[float]]:
        assert process.stdin
        assert process.stdout
        process.stdin.write(json.dumps(request).encode() + b"\n")
        try:
            line = await asyncio.wait_for(process.stdout.readline(), self._timeout)
        except TimeoutError:
            raise TurnFailed(f"it did not finish a turn within {self._timeout:g} s") from None
        if not line:
            raise TurnFailed(f"its process exited with code {await process.wait()}")

        answer = json.loads(line)
        if "error" in answer:
            raise TurnFailed(answer["error"])
        return answer["values"]


async def _start(contestant: Contestant) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "benchmarks.job.deployment", contestant.job),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=MAX_ANSWER_BYTES,
        cwd=ROOT,
        env=environment(contestant.version),
        start_new_session=True,
    )


async def _kill(process: asyncio.subprocess.Process) -> None:
    """Kill a process and its children."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
