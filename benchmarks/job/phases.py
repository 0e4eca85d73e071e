"""Generates the load of a turn, in the producer's process."""

from __future__ import annotations

import asyncio
import gc
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from benchmarks.job.observer import POLL_SECONDS, Observer
from benchmarks.job.workload import (
    CALLERS,
    FIXED_RATE,
    IDLE_LATENCY,
    KEYS_PER_CALLER,
    LATENCIES,
    MAX_PENDING,
    MEDIAN_LATENCY,
    ONE_KEY_THROUGHPUT,
    THROUGHPUT,
    Load,
    PlaceOrder,
)
from benchmarks.orders import Order, order

IDLE_SECONDS = (0.1, 0.15)
"""The pause between idle orders is random, so that they do not synchronize with a contestant's polling."""
SETTLING_SECONDS = 0.2
"""The pause before latencies are measured, in which the acknowledgements of the previous phase finish."""


class LoadGenerator:
    """Places consecutively numbered orders. Each phase ends when all of them have their effect.

    Args:
        place: The contestant's function.
        observer: The observer of its database.
        seed: Determines the arrival times, which are the same for all contestants of a round.
    """

    def __init__(self, place: PlaceOrder, observer: Observer, seed: int) -> None:
        self._place = place
        self._observer = observer
        self._random = random.Random(seed)  # noqa: S311
        self._placed = 0
        self._applied = 0
        self._progress = asyncio.Condition()

    async def run(self, load: Load) -> dict[str, list[float]]:
        """Run the phases, and return the values of each metric."""
        await self._run_callers(lambda: self._placed < load.warmup_orders, [order] * CALLERS)
        gc.collect()
        gc.freeze()  # as `reliamq run` does, but for every contestant

        values: dict[str, list[float]] = defaultdict(list)
        for _ in range(load.full_intervals if load.full_seconds else 0):
            figures = await self._measure_full_load(load.full_seconds)
            figures |= {metric: await self._observer.query(query) for metric, query in load.queries.items()}
            for metric, value in figures.items():
                values[metric].append(value)

        if load.fixed_rate_seconds:
            values[LATENCIES] = await self._measure_fixed_rate(load.fixed_rate_seconds)
            values[MEDIAN_LATENCY] = [statistics.median(values[LATENCIES])]
        if load.idle_orders:
            values[IDLE_LATENCY] = [await self._measure_idle_latency(load.idle_orders)]
        if load.one_key_seconds:
            values[ONE_KEY_THROUGHPUT] = [await self._measure_throughput(load.one_key_seconds, _order_with_one_key)]
        return values

    async def run_until_killed(self, first_number: int) -> None:
        """Place orders under full load. Their numbers start at or above `first_number`."""

        def create(caller: int, number: int) -> Order:
            account = f"account-{caller}-{self._random.randrange(KEYS_PER_CALLER)}"
            return order(first_number + number).model_copy(update={"account": account})

        self._placed = await self._observer.progress()  # so that lost orders do not count as pending
        await self._run_callers(lambda: True, [partial(create, caller) for caller in range(CALLERS)])

    async def _measure_full_load(self, seconds: float) -> dict[str, float]:
        first_order = self._placed
        before = await self._observer.costs()
        throughput = await self._measure_throughput(seconds, order)
        after = await self._observer.costs()

        costs = {metric: (after[metric] - before[metric]) / (self._placed - first_order) for metric in after}
        return {THROUGHPUT: throughput, **costs, **await self._observer.connections()}

    async def _measure_throughput(self, seconds: float, create: Callable[[int], Order]) -> float:
        first_order = self._placed
        deadline = time.monotonic() + seconds
        await self._run_callers(lambda: self._placed == first_order or time.monotonic() < deadline, [create] * CALLERS)

        duration, _ = await self._observer.commit_times(first_order)
        return (self._placed - first_order) / duration

    async def _measure_fixed_rate(self, seconds: float) -> list[float]:
        """Start orders at random times, without waiting for earlier ones, and return their latencies."""
        first_order = self._placed
        due = time.monotonic() + SETTLING_SECONDS
        async with asyncio.TaskGroup() as orders:
            for _ in range(max(1, round(seconds * FIXED_RATE))):
                due += self._random.expovariate(FIXED_RATE)
                await asyncio.sleep(due - time.monotonic())
                orders.create_task(self._place_next(order))

        await asyncio.sleep(SETTLING_SECONDS)  # so that the observer's queries delay no order
        await self._observer.wait_for_effects(self._placed)
        _, latencies = await self._observer.commit_times(first_order)
        return latencies

    async def _measure_idle_latency(self, orders: int) -> float:
        first_order = self._placed
        await asyncio.sleep(SETTLING_SECONDS)
        for _ in range(orders):
            await self._place_next(order)
            await asyncio.sleep(self._random.uniform(*IDLE_SECONDS))
            while await self._observer.progress() < self._placed:  # noqa: ASYNC110
                await asyncio.sleep(IDLE_SECONDS[0])

        await self._observer.wait_for_effects(self._placed)
        _, latencies = await self._observer.commit_times(first_order)
        return statistics.median(latencies)

    async def _run_callers(
        self, should_continue: Callable[[], bool], factories: Sequence[Callable[[int], Order]]
    ) -> None:
        """Run one caller for each factory of orders."""
        finished = asyncio.Event()
        async with asyncio.TaskGroup() as background:
            background.create_task(self._track_progress(finished))
            async with asyncio.TaskGroup() as callers:
                for create in factories:
                    callers.create_task(self._call(should_continue, create))
            finished.set()

        await self._observer.wait_for_effects(self._placed)

    async def _call(self, should_continue: Callable[[], bool], create: Callable[[int], Order]) -> None:
        while should_continue():
            if self._placed - self._applied < MAX_PENDING:
                await self._place_next(create)
            else:
                async with self._progress:
                    await self._progress.wait()

    async def _place_next(self, create: Callable[[int], Order]) -> None:
        number = self._placed
        self._placed += 1
        await self._place(create(number))

    async def _track_progress(self, finished: asyncio.Event) -> None:
        while not finished.is_set():
            self._applied = await self._observer.progress()
            async with self._progress:
                self._progress.notify_all()
            await asyncio.sleep(POLL_SECONDS)


def _order_with_one_key(number: int) -> Order:
    return order(number).model_copy(update={"account": "account-0"})
