"""The process of one contestant. It takes a turn for each line of JSON on stdin, and answers with a line of JSON."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import pkgutil
import random
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TypeAlias

from benchmarks.figures import cause_of
from benchmarks.job.observer import POLL_SECONDS, Observer, WrongEffects, observing
from benchmarks.job.workload import CALLERS, LATENCY, MAX_PENDING, ROUND_TRIPS, THROUGHPUT, Load, PlaceOrder, Servers
from benchmarks.orders import order

IDLE_SECONDS = (0.1, 0.15)
"""The pause between idle orders is random, so that they do not synchronize with a contestant's polling."""

Implementation: TypeAlias = Callable[[Servers], AbstractAsyncContextManager[PlaceOrder]]
"""Starts a contestant's relay and workers, and yields the function that places an order."""


class LoadGenerator:
    """Places consecutively numbered orders. Each method returns when all of them have their effect."""

    def __init__(self, place: PlaceOrder, observer: Observer) -> None:
        self._place = place
        self._observer = observer
        self._placed = 0
        self._applied = 0
        self._progress = asyncio.Condition()

    async def warm_up(self, orders: int) -> None:
        await self._run_callers(lambda: self._placed < orders)

    async def measure_throughput(self, seconds: float) -> dict[str, float]:
        first_order = self._placed
        requests_before = self._observer.requests_sent()
        deadline = time.monotonic() + seconds
        await self._run_callers(lambda: self._placed == first_order or time.monotonic() < deadline)
        requests_after = self._observer.requests_sent()

        orders = self._placed - first_order
        duration, _ = await self._observer.commit_times(first_order)
        figures = {THROUGHPUT: orders / duration}
        if requests_after:
            requests = sum(count - requests_before.get(port, 0) for port, count in requests_after.items())
            figures[ROUND_TRIPS] = requests / orders
        return figures

    async def measure_latency(self, orders: int) -> dict[str, float]:
        first_order = self._placed
        await asyncio.sleep(IDLE_SECONDS[0])
        for _ in range(orders):
            await self._place_next()
            await asyncio.sleep(random.uniform(*IDLE_SECONDS))  # noqa: S311
            await self._observer.wait_for_effects(self._placed)

        _, latency = await self._observer.commit_times(first_order)
        return {LATENCY: latency * 1000}

    async def _run_callers(self, should_continue: Callable[[], bool]) -> None:
        finished = asyncio.Event()
        async with asyncio.TaskGroup() as background:
            background.create_task(self._track_progress(finished))
            async with asyncio.TaskGroup() as callers:
                for _ in range(CALLERS):
                    callers.create_task(self._call(should_continue))
            finished.set()

        await self._observer.wait_for_effects(self._placed)

    async def _call(self, should_continue: Callable[[], bool]) -> None:
        while should_continue():
            if self._placed - self._applied < MAX_PENDING:
                await self._place_next()
            else:
                async with self._progress:
                    await self._progress.wait()

    async def _place_next(self) -> None:
        number = self._placed
        self._placed += 1
        await self._place(order(number))

    async def _track_progress(self, finished: asyncio.Event) -> None:
        while not finished.is_set():
            self._applied = await self._observer.progress()
            async with self._progress:
                self._progress.notify_all()
            await asyncio.sleep(POLL_SECONDS)


async def take_turn(implementation: Implementation, servers: Servers, load: Load) -> dict[str, float]:
    """Start a contestant, measure it, stop it, and return its figures by metric.

    Raises:
        WrongEffects: An order does not have exactly one effect.
    """
    async with observing(servers.database) as observer:
        async with implementation(servers) as place:
            generator = LoadGenerator(place, observer)
            await generator.warm_up(load.warmup_orders)
            figures = await generator.measure_throughput(load.seconds)
            figures |= await generator.measure_latency(load.idle_orders)

        await observer.check_effects()  # after the workers have stopped, so that late duplicates count
    return figures


def _answer(implementation: Implementation, request: dict[str, dict]) -> dict[str, object]:
    gc.collect()
    gc.freeze()  # as `reliamq run` does, but for every contestant
    try:
        turn = take_turn(implementation, Servers(**request["servers"]), Load(**request["load"]))
        return {"figures": asyncio.run(turn)}
    except Exception as error:
        traceback.print_exc()
        return {"error": cause_of(error), "wrong_effects": isinstance(error, WrongEffects)}


def main(function: str, options: str) -> None:
    logging.basicConfig(level=logging.ERROR)
    answers = sys.stdout
    sys.stdout = sys.stderr  # a library's output must not be mistaken for an answer

    implementation = partial(pkgutil.resolve_name(f"benchmarks.job.implementations.{function}"), **json.loads(options))
    print("{}", file=answers, flush=True)  # the imports are done
    for line in sys.stdin:
        print(json.dumps(_answer(implementation, json.loads(line))), file=answers, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
