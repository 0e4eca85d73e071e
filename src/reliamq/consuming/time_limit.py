"""Cancels an attempt that takes too long.

A handler's timeout covers only the time in which the handler runs. Before that, the attempt waits for a connection, a
lease or a thread, and afterwards for the commit. Those waits have their own limit, which uses up no attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any

import anyio

__all__ = ["CALL", "HANDLER", "MIDDLEWARE", "TimeLimit", "clear_cancellations", "is_stopped"]

OVERHEAD_SECONDS = 90.0
"""How long an attempt may take before its handler, and again after it. A connection pool times out sooner."""
HANDLER = "the handler"
CALL = "the external call"
MIDDLEWARE = "a middleware"


class TimeLimit:
    """The deadline and progress of one attempt.

    Attributes:
        task: The task that runs the attempt. It is cancelled to stop the attempt.
        expired: Whether the attempt was stopped. `phase` and `seconds` then still say what took too long.
        phase: `HANDLER`, `CALL`, `MIDDLEWARE`, or empty while none of them runs.
        phase_began: When the phase began, in monotonic seconds.
        seconds: The time limit of the phase.
        handler_ran: Stays False for a duplicate, and for a message that is addressed to another group.
        calls: How many calls of the handler have ended before the attempt expired.
        call_seconds: How long they took in total.
        thread_effects: The handler's `effects` while it runs in a thread, and otherwise empty.
        has_no_handler: The message was skipped, because the group has no handler for its type.
        upcast_type: The type of a message after it was unwrapped and upcast, and otherwise empty.
        may_start: Returns whether the handler may still start after a wait for a slot.
        is_waiting: Whether the attempt waits for a slot.
        is_withdrawn: The attempt was stopped in that wait, because `may_start` returned False.
    """

    __slots__ = (
        "_deadline",
        "call_seconds",
        "calls",
        "expired",
        "handler_ran",
        "has_no_handler",
        "is_waiting",
        "is_withdrawn",
        "may_start",
        "phase",
        "phase_began",
        "seconds",
        "task",
        "thread_effects",
        "upcast_type",
    )

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.task = task
        self.expired = False
        self.phase = ""
        self.phase_began = 0.0
        self.seconds = inf
        self._deadline = inf
        self.handler_ran = False
        self.calls = 0
        self.call_seconds = 0.0
        self.thread_effects = ""
        self.has_no_handler = False
        self.upcast_type = ""
        self.may_start: Callable[[], bool] | None = None
        self.is_waiting = False
        self.is_withdrawn = False

    def enter(self, phase: str = "", seconds: float | None = None) -> None:
        """Start a phase with a new time limit, which is `OVERHEAD_SECONDS` by default."""
        if self.expired:
            return

        now = monotonic()
        if self.phase == HANDLER:
            self.calls += 1
            self.call_seconds += now - self.phase_began

        self.phase = phase
        self.seconds = OVERHEAD_SECONDS if seconds is None else seconds
        self.phase_began = now
        self._deadline = now + self.seconds

    def check(self, now: float) -> float:
        """Stop the attempt if it is overdue or must withdraw, and return its remaining seconds. `now` is monotonic."""
        if now >= self._deadline:
            self.stop_now()
        else:
            self.recheck_wait()
        return inf if self.expired else self._deadline - now

    def begin_wait(self) -> None:
        """Record that the attempt waits for a slot. That has no time limit, because the slots' holders have one."""
        self.enter(seconds=inf)
        self.is_waiting = True

    def recheck_wait(self) -> None:
        """From another task, stop the attempt if it waits for a slot and may no longer start."""
        if self.is_waiting and self._must_withdraw():
            self.is_withdrawn = True
            self.stop_now()

    def resume(self) -> bool:
        """Start a new time limit after the wait for a slot. Return False if the attempt must end instead."""
        if self._must_withdraw():
            self.is_withdrawn = True
            self.expired = True
        self.enter()
        return not self.expired

    def _must_withdraw(self) -> bool:
        # After an external call, giving up would repeat the call
        return not self.handler_ran and self.may_start is not None and not self.may_start()

    def as_error(self) -> TimeoutError:
        """Return an error that says which phase took too long."""
        return TimeoutError(f"{self.phase} took longer than {self.seconds:g} s")

    def stop_now(self) -> None:
        """Stop the attempt. Call this from another task, and only while the attempt runs."""
        if not self.expired:
            self.expired = True
            self.task.cancel()


# Some client libraries cancel the calling task when their own timeout expires, and never call `uncancel`
# (aio-libs/aiohttp#7479). So a cancelled task only has to exit if its task group is cancelled.


def is_stopped() -> bool:
    """Return whether the current task's task group is cancelled, so that the task must exit."""
    return anyio.current_effective_deadline() == -inf


def clear_cancellations(task: asyncio.Task[Any]) -> None:
    """Clear the cancellations that a time limit, or a client library such as aiohttp, left on the running task."""
    # Otherwise a later timeout would be mistaken for a cancellation
    while task.cancelling() and not is_stopped():
        task.uncancel()
