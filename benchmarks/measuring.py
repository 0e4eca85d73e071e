"""What all contestants are measured with."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

import anyio

CALLERS = 256
FEWEST_ROUNDS, MOST_ROUNDS = 3, 9
TURN = 5_000
"""Messages: a quarter of a second or so."""
WARMING = 2_000
"""Messages that are not counted: the first ones on a topic just made take twice as long, whoever sends them."""
type Send = Callable[[int], Awaitable[object]]
"""Sends the message with this number and waits until it is confirmed."""


@dataclass(frozen=True, slots=True)
class Reading:
    """rate: messages a second.  cpu: of this process, microseconds a message."""

    rate: float
    cpu: float


class Clock:
    """Measures from the first of a number of messages to the last.

    finished: is set at the last message.  reading: what was measured, once the clock has finished.
    Messages that were handled together with the first were done before the clock ran, and are not counted.
    """

    reading: Reading

    def __init__(self, messages: int) -> None:
        self._left, self._counted, self._began = messages, 0, now()
        self.finished = asyncio.Event()

    def handled(self, messages: int = 1) -> None:
        """Count messages that were handled just now."""
        self._left -= messages
        if not self._counted:
            self._began, self._counted = now(), self._left
        elif self._left <= 0 and not self.finished.is_set():
            self.reading = reading_since(self._began, self._counted - self._left)
            self.finished.set()


async def call_side_by_side(messages: int, one: Send, callers: int = CALLERS, first: int = 0) -> Reading:
    """What so many callers reach, each awaiting one after another.  first: the number that they begin with."""
    numbers = iter(range(first, first + messages))

    async def call() -> None:
        for number in numbers:
            await one(number)

    began = now()
    async with anyio.create_task_group() as tasks:
        for _ in range(callers):
            tasks.start_soon(call)
    return reading_since(began, messages)


async def call_in_turns(messages: int, sends: Mapping[str, Send], begins: int) -> dict[str, Reading]:
    """What each of them reaches where all take short turns: what else the machine does meets them alike.

    begins: who is first; after two turns another one is.  Every other turn goes backwards, so that nobody always comes
        after the same one, whose messages the brokers may still be busy with.
    """
    names = list(sends)
    for send in sends.values():
        await call_side_by_side(min(WARMING, messages), send)
    turns: dict[str, list[tuple[int, Reading]]] = defaultdict(list)
    for turn, first in enumerate(range(0, messages, TURN)):
        count, order = min(TURN, messages - first), in_turn(names, begins + turn // 2)
        for name in reversed(order) if turn % 2 else order:
            turns[name].append((count, await call_side_by_side(count, sends[name], first=first)))
    return {name: _all_of(of_one) for name, of_one in turns.items()}


def _all_of(turns: Sequence[tuple[int, Reading]]) -> Reading:
    messages = sum(count for count, _ in turns)
    seconds = sum(count / reading.rate for count, reading in turns)
    return Reading(messages / seconds, sum(count * reading.cpu for count, reading in turns) / messages)


def now() -> tuple[float, float]:
    """Return the seconds of the wall clock, and those of this process's CPU."""
    return time.perf_counter(), time.process_time()


def reading_since(began: tuple[float, float], messages: int) -> Reading:
    """Return the reading for so many messages since a moment that :func:`now` gave."""
    seconds, cpu = now()
    return Reading(messages / (seconds - began[0]), (cpu - began[1]) / messages * 1e6)


def rounds(seconds: float, fewest: int = FEWEST_ROUNDS) -> Iterator[int]:
    """Count rounds: at least `fewest`, and more while another one fits into the time.  No seconds: one round."""
    began = time.monotonic()
    for done in range(MOST_ROUNDS if seconds else 1):
        if done >= fewest and (time.monotonic() - began) * (done + 1) / done > seconds:
            return
        yield done


def in_turn[T](contestants: Sequence[T], number: int) -> list[T]:
    """Return the order in which the contestants run in a round: another one begins each round."""
    shift = number % len(contestants)
    return [*contestants[shift:], *contestants[:shift]]


async def in_own_process[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function in a new process, which is killed if the caller is cancelled."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), logging.disable) as pool:
        others = set(multiprocessing.active_children())
        result = pool.submit(function, *arguments)
        try:
            return await asyncio.wrap_future(result)
        finally:
            for process in set(multiprocessing.active_children()) - others:
                process.kill()
