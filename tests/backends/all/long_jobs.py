"""A second worker joins while the first runs long jobs in all partitions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import count

import anyio

from reliamq import Reliamq
from tests.support.broker_app import Order, running_worker
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

LONG_JOBS = 8
ROUNDS = 12
ROUND_SECONDS = 0.25
"""The rounds outlast the time in which a group notices the new worker, and revokes its partitions."""
UNDISTURBED = {"rounds of short jobs": ROUNDS, "starts of long jobs": LONG_JOBS}


class Workers:
    """Two workers. A job with a negative number runs until `finish` is set."""

    def __init__(self, new_app: Callable[[], Reliamq], topic: str) -> None:
        self.first = new_app()
        self.second = new_app()
        self.finish = anyio.Event()
        self.long_starts = 0
        self.long_cancellations = 0
        self.done: list[Order] = []
        self.done_by = Counter[Reliamq]()
        self._numbers = count()

        for app in (self.first, self.second):
            self._add_handler(app, topic)
        self._jobs = self.first.topics[topic]

    def _add_handler(self, app: Reliamq, topic: str) -> None:
        @app.handler(app.topic(topic, Order, key=lambda job: job.account), group="g", effects="repeatable")
        async def handle(job: Order) -> None:
            if job.number < 0:
                self.long_starts += 1
                try:
                    await self.finish.wait()
                finally:
                    self.long_cancellations += not self.finish.is_set()
            self.done.append(job)
            self.done_by[app] += 1

    async def start_long_jobs(self, number: int = LONG_JOBS) -> None:
        """Start long jobs, and queue a short one behind each."""
        for index in range(number):
            await self._jobs.publish(Order(number=-1, account=f"long {index}"))
            await self._jobs.publish(Order(number=next(self._numbers), account=f"long {index}"))
        await eventually(lambda: self.long_starts == number)

    async def publish_short_jobs(self, keys: int = 8) -> list[Order]:
        """Publish short jobs to all partitions."""
        jobs = [Order(number=next(self._numbers), account=f"short {index}") for index in range(keys)]
        for job in jobs:
            await self._jobs.publish(job)
        return jobs

    async def run_short_jobs(self) -> None:
        jobs = await self.publish_short_jobs()
        await eventually(lambda: all(job in self.done for job in jobs))

    async def count_rounds(self, seconds: float) -> int:
        """Return how many rounds of short jobs were done within the timeout."""
        rounds = 0
        with anyio.move_on_after(seconds):
            while rounds < ROUNDS:
                await anyio.sleep(ROUND_SECONDS)
                await self.run_short_jobs()
                rounds += 1
        return rounds

    def check_order(self) -> None:
        for account in {job.account for job in self.done}:
            numbers = [job.number for job in self.done if job.account == account]
            assert numbers == sorted(set(numbers))


async def stop_during_long_job(workers: Workers) -> bool:
    """Return whether most jobs in 8 partitions were done while the stopping worker still ran its only long job."""
    stop = anyio.Event()
    async with workers.first, workers.second, anyio.create_task_group() as tasks:
        tasks.start_soon(workers.first.run_worker, stop)
        await workers.start_long_jobs(1)
        stop.set()

        async with running_worker(workers.second):
            jobs = await workers.publish_short_jobs(64)
            await eventually(lambda: workers.done_by[workers.second] >= 46)  # an even division would give it 32
            was_running = workers.long_starts == 1 and not workers.long_cancellations

            workers.finish.set()
            await eventually(lambda: all(job in workers.done for job in jobs))
    return was_running


async def join_during_long_jobs(workers: Workers, seconds: float = TIMEOUT_SECONDS) -> dict[str, int]:
    """Return the counts of `UNDISTURBED`, after the second worker has taken over its partitions."""
    async with workers.first, workers.second, running_worker(workers.first):
        await workers.start_long_jobs()

        async with running_worker(workers.second):
            await eventually(lambda: workers.second.health().started and workers.second.health().ready)
            rounds = await workers.count_rounds(seconds)

            workers.finish.set()
            with anyio.fail_after(TIMEOUT_SECONDS):
                while not workers.done_by[workers.second]:
                    await workers.run_short_jobs()
            await eventually(lambda: sum(job.account.startswith("long") for job in workers.done) >= 2 * LONG_JOBS)

    return {"rounds of short jobs": rounds, "starts of long jobs": workers.long_starts}
