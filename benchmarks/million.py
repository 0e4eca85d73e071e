"""Rates and memory with a backlog of a million messages, beside those with ten thousand, on every broker.

A new process publishes and consumes 10,000 messages five times.  Then it publishes a million, or as many as its time
allows; the rates are those of the last 100,000 published and the first 100,000 consumed.  Memory is its peak RSS.

The variable ``MILLION_SECONDS`` gives all brokers together more time than 440 seconds.
``python -m benchmarks.million BROKER`` has no limit of time, and consumes the whole million.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import math
import os
import resource
import statistics
import sys
import time
from pathlib import Path

from benchmarks import ours
from benchmarks.broker import NAMES, Broker, running
from benchmarks.figures import Figures, cause_of
from benchmarks.measuring import WARMING, Reading, call_side_by_side, in_own_process

FEW, MILLION, STEPS, SMALL_ROUNDS = 10_000, 1_000_000, 10, 5
FASTEST_FIRST = ("redis", "kafka", "postgresql", "embedded", "rabbitmq", "nats")
SECONDS = float(os.environ.get("MILLION_SECONDS", 440))
"""No broker is filled after this time; consuming and removing the last backlog follow."""
RESERVED_SECONDS = 60.0
"""A slow broker leaves so much time for each one after it."""


def peak_mebibytes() -> float:
    """Return the most memory that this process has had."""
    if sys.platform == "linux":  # there getrusage also counts what the parent had
        return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 2**10
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20


async def fill(url: str, topic: str, step: int, until: float) -> list[Reading]:
    """Publish ten steps of messages, or as many as fit before the moment ``until``; return the reading of each."""
    async with ours.publishing(url, topic) as send:
        steps = [await call_side_by_side(step, send)]
        while len(steps) < STEPS and time.time() + step / steps[-1].rate < until:
            steps.append(await call_side_by_side(step, send))
    return steps


async def grow(url: str, topic: str, messages: int, until: float) -> dict[str, float]:
    """Return the figures of one broker.  If there is no limit of time, the whole backlog is consumed."""
    step = messages // STEPS
    await ours.round_trip(url, topic, WARMING)
    gc.freeze()  # as ``reliamq run`` does
    small = [await ours.round_trip(url, topic, min(FEW, step)) for _ in range(SMALL_ROUNDS if step > FEW else 1)]
    before, steps = peak_mebibytes(), await fill(url, topic, step, until)
    consumed = await ours.consume(url, topic, step if until < math.inf else messages)
    return {
        "backlog": len(steps) * step,
        "publish, small": statistics.median(published.rate for published, _ in small),
        "publish, large": steps[-1].rate,
        "consume, small": statistics.median(consumed.rate for _, consumed in small),
        "consume, large": consumed.rate,
        "MiB, small": before,
        "MiB, large": peak_mebibytes(),
    }


def _grow_alone(url: str, topic: str, messages: int, until: float) -> dict[str, float]:
    return asyncio.run(grow(url, topic, messages, until))


async def on(broker: Broker, messages: int, until: float) -> dict[str, float]:
    async with broker.fresh_name() as topic:
        return await in_own_process(_grow_alone, broker.url, topic, messages, until)


def measure(quick: bool = False) -> Figures:
    figures, end = Figures(), time.time() + SECONDS
    for later, name in zip(reversed(range(len(FASTEST_FIRST))), FASTEST_FIRST, strict=True):
        try:
            with running(name) as broker:
                found = asyncio.run(on(broker, 20_000 if quick else MILLION, end - later * RESERVED_SECONDS))
        except Exception as error:  # the minutes that the other brokers took must not be lost
            figures.absent[f"reliamq on {name}"] = cause_of(error)
        else:
            figures |= {f"{broker.title}: {label}": [value] for label, value in found.items()}
            print(f"  {broker.title}: a backlog of {found['backlog']:,}", flush=True)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.million", description=__doc__)
    parser.add_argument("broker", choices=NAMES)
    parser.add_argument("messages", nargs="?", type=int, default=MILLION)
    given = parser.parse_args()
    with running(given.broker) as broker:
        found = asyncio.run(on(broker, max(STEPS * WARMING, given.messages), math.inf))
    for work in ("publish", "consume"):
        print(f"{work} {found[f'{work}, small']:,.0f} → {found[f'{work}, large']:,.0f} a second")
    print(f"memory {found['MiB, small']:.0f} → {found['MiB, large']:.0f} MiB")


if __name__ == "__main__":
    main()
