"""Rates and memory with a backlog of a million messages, beside those with ten thousand, on every broker.

A new process publishes and consumes 10,000 messages five times, and then builds up a backlog on another topic. It then
repeats these steps three times: publish the last 100,000 of the million, publish and consume 10,000 on the first topic,
and consume the first 100,000 of the million. Memory is the peak RSS after the first five rounds, and at the end.
Memory grows only in bounded buffers, such as SQLite's cache and the prefetched records of each partition.

``python -m benchmarks.million BROKER`` measures one broker, and consumes the whole million before it takes the memory.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import resource
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from benchmarks import ours
from benchmarks.broker import NAMES, Broker, running
from benchmarks.figures import Figures, cause_of
from benchmarks.measuring import in_own_process

FEW, MILLION, STEPS, SMALL_ROUNDS, TURNS = 10_000, 1_000_000, 10, 5, 3
SECONDS = 1800.0
"""So long may one broker take."""


def peak_mebibytes() -> float:
    """Return the most memory that this process has had."""
    if sys.platform == "linux":  # there getrusage also counts what the parent had
        return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 2**10
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20


async def grow(url: str, topic: str, messages: int, drains: bool) -> Figures:
    """Return the figures of one broker with a backlog of so many messages.  drains: consume all of them at the end."""
    figures, step = Figures({"backlog": [messages]}), messages // STEPS
    small = partial(ours.round_trip, url, f"{topic}-small", min(FEW, step))
    await small()
    gc.freeze()  # as ``reliamq run`` does
    for _ in range(SMALL_ROUNDS - 1 if step > FEW else 0):
        await small()
    figures.add("MiB, small", peak_mebibytes())
    await ours.publish(url, topic, messages - step)
    for _ in range(TURNS if step > FEW else 1):
        figures.add("publish, large", (await ours.publish(url, topic, step)).rate)
        published, consumed = await small()
        figures.add("publish, small", published.rate)
        figures.add("consume, small", consumed.rate)
        figures.add("consume, large", (await ours.consume(url, topic, step)).rate)
    if drains:  # more than a million were published, which leaves room for what each worker handles while it stops
        await ours.consume(url, topic, messages - TURNS * step)
    figures.add("MiB, large", peak_mebibytes())
    return figures


def _grow_alone(url: str, topic: str, messages: int, drains: bool) -> dict[str, list[float]]:
    return dict(asyncio.run(grow(url, topic, messages, drains)))


async def on(broker: Broker, messages: int, drains: bool) -> dict[str, list[float]]:
    async with broker.fresh_name() as topic, asyncio.timeout(SECONDS):
        return await in_own_process(_grow_alone, broker.url, topic, messages, drains)


def measure(quick: bool = False, names: Sequence[str] = NAMES, *, drains: bool = False) -> Figures:
    figures = Figures()
    for name in names:
        try:
            with running(name) as broker:
                found = asyncio.run(on(broker, 20_000 if quick else MILLION, drains))
        except Exception as error:  # the minutes that the other brokers took must not be lost
            figures.absent[f"reliamq on {name}"] = cause_of(error, SECONDS)
        else:
            figures |= {f"{broker.title}: {label}": values for label, values in found.items()}
            print(f"  {broker.title} is done", flush=True)
    return figures


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.million", description=__doc__)
    parser.add_argument("broker", choices=NAMES)
    measure(names=[parser.parse_args().broker], drains=True).show()
