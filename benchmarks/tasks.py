"""Tasks on Redis: one process of reliamq beside one of Celery and one of dramatiq.

One process runs tasks that only validate an order, and acknowledges each task after it has run.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from importlib import import_module

from benchmarks import ours
from benchmarks.figures import OURS, Figures
from benchmarks.measuring import Reading, in_own_process, in_turn, rounds
from benchmarks.redis import Redis

TASKS, SECONDS = 15_000, 15.0
PEERS = ("Celery", "dramatiq")
"""They get a tenth of the tasks."""


async def by_reliamq(url: str, queue: str, tasks: int) -> Reading:
    _, consumed = await ours.round_trip(url, queue, tasks)
    return consumed


def by_peer(peer: str, url: str, queue: str, tasks: int) -> Reading:
    return import_module(f"benchmarks.peers.{peer.lower()}").work_off(url, queue, tasks // 10)


async def compare(redis: Redis, tasks: int, seconds: float) -> Figures:
    workers = {OURS: by_reliamq, **{peer: partial(in_own_process, by_peer, peer) for peer in PEERS}}
    figures = Figures()
    for number in rounds(seconds):
        for name in in_turn(list(workers), number):
            async with redis.fresh_name() as queue:
                await figures.take("tasks", name, partial(workers[name], redis.url, queue, tasks))
    return figures


def measure(quick: bool = False) -> Figures:
    with Redis.running() as redis:
        return asyncio.run(compare(redis, *((4_000, 0) if quick else (TASKS, SECONDS))))


if __name__ == "__main__":
    logging.disable()
    measure().show()
