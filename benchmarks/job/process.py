"""Controls the process of a contestant, which runs `benchmarks.job.turn`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from tests.system.upgrade.released import environment

from benchmarks.job.contestants import Contestant
from benchmarks.job.observer import WrongEffects
from benchmarks.job.workload import Load, Servers


class TurnFailed(Exception):
    """A contestant raised an exception, exited or timed out."""


class ContestantProcess:
    """The process starts on demand and stays up between turns, in which it holds no connection and uses no CPU.

    Args:
        contestant: What the process runs.
        timeout: The seconds that starting, or one turn, may take.
    """

    def __init__(self, contestant: Contestant, timeout: float) -> None:
        self._contestant = contestant
        self._timeout = timeout
        self._process: asyncio.subprocess.Process | None = None

    async def take_turn(self, servers: Servers, load: Load) -> Mapping[str, float]:
        """Return the figures of one turn.

        Raises:
            TurnFailed: The turn did not finish.
            WrongEffects: An order does not have exactly one effect.
        """
        process = self._process or await self._start()
        request = {"servers": asdict(servers), "load": asdict(load)}
        assert process.stdin
        process.stdin.write(json.dumps(request).encode() + b"\n")

        answer = await self._read_answer(process)
        if "error" in answer:
            raise (WrongEffects if answer["wrong_effects"] else TurnFailed)(answer["error"])
        return answer["figures"]

    async def stop(self) -> None:
        """Kill the process and the workers that it has started."""
        if self._process is None:
            return

        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        await self._process.wait()
        self._process = None

    async def _start(self) -> asyncio.subprocess.Process:
        self._process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "benchmarks.job.turn"),
            *(self._contestant.function, json.dumps(self._contestant.options)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=environment(self._contestant.version),
            start_new_session=True,
        )
        await self._read_answer(self._process)
        return self._process

    async def _read_answer(self, process: asyncio.subprocess.Process) -> dict[str, Any]:
        assert process.stdout
        try:
            line = await asyncio.wait_for(process.stdout.readline(), self._timeout)
        except TimeoutError:
            raise TurnFailed(f"it did not finish a turn within {self._timeout:g} s") from None
        if not line:
            raise TurnFailed(f"its process exited with code {await process.wait()}")
        return json.loads(line)
