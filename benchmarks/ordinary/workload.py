"""The orders of the ordinary day, and the producer that places them. This module imports no messaging library."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio
from sqlalchemy import text

from benchmarks.orders import TEXT, Order

CALLERS = 16
KEYS_PER_CALLER = 4
"""Each caller has its own keys on each topic, so that the orders of a key have a defined sequence."""

INSERT_ORDER = text("INSERT INTO events VALUES (:number)")
INSERT_EFFECT = text("INSERT INTO effects VALUES (:number)")


def topic_names() -> list[str]:
    """Return the topics of this process's deployment."""
    return os.environ["SCALE_TOPICS"].split()


def route_of(number: int, topics: int) -> tuple[int, str]:
    """Return the index of an order's topic, and its key."""
    generator = random.Random(number)  # noqa: S311
    topic = generator.randrange(topics)
    return topic, f"account-{topic}-{number % CALLERS}-{generator.randrange(KEYS_PER_CALLER)}"


async def report_ready() -> None:
    await anyio.Path(f"{os.environ['SCALE_PROCESS']}.health").touch()


def stop_on_sigterm() -> asyncio.Event:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    return stop


async def produce(place: Callable[[str, Order], Awaitable[None]]) -> None:
    """Place orders at random times until SIGTERM. `place` takes the topic's name and the order."""
    topics = topic_names()
    rate = float(os.environ["ORDINARY_RATE"]) / CALLERS
    stop = stop_on_sigterm()

    async def call(caller: int) -> None:
        generator = random.Random(caller)  # noqa: S311
        for number in itertools.count(caller, CALLERS):
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), generator.expovariate(rate))
                return
            topic, key = route_of(number, len(topics))
            await place(topics[topic], Order(number=number, account=key, amount=1, text=TEXT))

    await report_ready()
    await asyncio.gather(*map(call, range(CALLERS)))
