"""Stops an attempt that takes too long.

The timeout of a handler covers only the time in which it runs.  Before that, an attempt waits for a connection, a lease
or a thread, and afterwards for a commit.  These waits have a limit of their own; reaching it is no failed attempt.
"""

from __future__ import annotations

import asyncio
from math import inf
from time import monotonic
from typing import Any

import anyio

__all__ = ["HANDLER", "MIDDLEWARE", "TimeLimit", "is_stopped", "take_back_cancellations"]

AROUND_SECONDS = 90.0
"""How long an attempt may take before its handler, and again after it.  A connection pool gives up earlier."""
HANDLER, MIDDLEWARE = "the handler", "a middleware"


class TimeLimit:
    """Stops an attempt when its handler, its middleware, or a wait, for example for a connection, takes too long.

    task: the task that runs the attempt.  It is cancelled to stop the attempt, and `expired` is True from then on.
    """

    __slots__ = ("_deadline", "expired", "handler_ran", "passed_over", "phase", "seconds", "task", "thread_effects")

    def __init__(self, task: asyncio.Task[Any]) -> None:
        # After the attempt was stopped, `phase` and its limit, `seconds`, still say what took too long
        self.phase, self.seconds, self._deadline = "", inf, inf
        self.task, self.expired = task, False
        self.handler_ran = False  # stays False for a message that was applied before, or is for another group
        self.thread_effects = ""  # the `effects` of the handler while it runs in a thread
        self.passed_over = False  # the group has no handler for the message

    def enter(self, phase: str = "", seconds: float | None = None) -> None:
        """Start a new time limit.  seconds: its length; None: 90 seconds.

        phase: what it limits, `HANDLER` or `MIDDLEWARE`; empty while neither runs.
        """
        if not self.expired:
            self.phase, self.seconds = phase, AROUND_SECONDS if seconds is None else seconds
            self._deadline = monotonic() + self.seconds

    def check(self, now: float) -> None:
        """Stop the attempt if it has reached its time limit.  now: in monotonic seconds."""
        if now >= self._deadline:
            self.stop_now()

    def as_error(self) -> TimeoutError:
        """Return an error that says which phase took too long."""
        return TimeoutError(f"{self.phase} took longer than {self.seconds:g} s")

    def stop_now(self) -> None:
        """Stop the attempt.  Call this from another task, and only while the attempt runs."""
        if not self.expired:
            self.expired = True
            self.task.cancel()


# Some clients cancel the task that calls them when their own time limit is over, and never take that back
# (aio-libs/aiohttp#7479).  So a cancelled task does not have to end, unless its task group is cancelled.


def is_stopped() -> bool:
    """Return whether the task group of this task is cancelled, so that the task must end."""
    return anyio.current_effective_deadline() == -inf


def take_back_cancellations(task: asyncio.Task[Any]) -> None:
    """Clear the cancellations that a time limit, or a client library such as aiohttp, left on the running task."""
    # Otherwise a later timeout would be taken for a cancellation
    while task.cancelling() and not is_stopped():
        task.uncancel()
