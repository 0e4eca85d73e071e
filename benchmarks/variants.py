"""Compares variants of reliamq: processes that differ in one thing, such as the version or the event loop.

The processes stay up and take turns, so that other load on the machine affects them equally. In a turn, a process
publishes some orders to its own topic, and consumes them.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import pkgutil
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import astuple, dataclass, field

from benchmarks import ours
from benchmarks.broker import Broker
from benchmarks.figures import Figures
from benchmarks.measuring import FEWEST_ROUNDS, WARMING, Reading, in_turn, rounds

WORKS = ("publish", "consume")


@dataclass(frozen=True)
class Variant:
    """How a process differs from the others.

    Attributes:
        switch: `MODULE:NAME` of a function that the process calls first. It may return an event loop factory.
        environment: The environment variables of the process.
    """

    switch: str = ""
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ)


async def compare(
    broker: Broker, variants: Mapping[str, Variant], messages: int, seconds: float, fewest_rounds: int = FEWEST_ROUNDS
) -> Figures:
    """Return the figures of each variant, with labels such as ``publish on Redis: VARIANT``."""
    figures = Figures()
    async with broker.fresh_name() as prefix, AsyncExitStack() as stack:
        processes = {
            name: await stack.enter_async_context(_running(variant, broker.url, f"{prefix}-{index}", str(messages)))
            for index, (name, variant) in enumerate(variants.items())
        }
        for name, process in processes.items():
            await _answer(name, process)
        for number in rounds(seconds, fewest_rounds):
            for name in in_turn(list(variants), number):
                processes[name].stdin.write(b"\n")
                for work, reading in zip(WORKS, await _answer(name, processes[name]), strict=True):
                    figures.note(f"{work} on {broker.title}", name, reading)
    return figures


@asynccontextmanager
async def _running(variant: Variant, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    command, pipe = (sys.executable, "-m", "benchmarks.variants", variant.switch, *arguments), asyncio.subprocess.PIPE
    environment = {**variant.environment, "PYTHONHASHSEED": "0"}
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, env=environment)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _answer(name: str, process: asyncio.subprocess.Process) -> list[Reading]:
    if not (line := await process.stdout.readline()):
        raise RuntimeError(f"the process for '{name}' has ended")
    return [Reading(*values) for values in json.loads(line)]


async def take_turns(url: str, topic: str, messages: int) -> None:
    """Take a short turn to warm up, and then a turn for each line of input.  Print a line for each turn."""
    _report(await ours.round_trip(url, topic, WARMING))
    gc.freeze()  # as ``reliamq run`` does
    while await asyncio.to_thread(sys.stdin.readline):
        _report(await ours.round_trip(url, topic, messages))


def _report(readings: Sequence[Reading]) -> None:
    print(json.dumps([astuple(reading) for reading in readings]), flush=True)


if __name__ == "__main__":
    logging.disable()
    switch, url, topic, messages = sys.argv[1:]
    with asyncio.Runner(loop_factory=pkgutil.resolve_name(switch)() if switch else None) as runner:
        runner.run(take_turns(url, topic, int(messages)))
