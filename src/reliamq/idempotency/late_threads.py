"""Waits for threads of plain `def` handlers that still run after their attempts have ended.

A thread cannot be stopped, so its effect may still happen.  The next attempt at the same message therefore waits for
the thread.  If the thread hangs, the next attempt fails, instead of taking one more thread and connection.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import anyio

from reliamq.spi import EffectBusy, ProcessedId

__all__ = ["OUTAGE_PAUSE", "LateThreads", "run_noting_its_end"]

LONGEST_WAIT_SECONDS = 60.0
"""The longest time that an attempt waits for an earlier thread.  It must be less than `AROUND_SECONDS`."""
LONGEST_OUTAGE_SECONDS = 900.0
OUTAGE_PAUSE = timedelta(seconds=2)


class LateThreads:
    """Remembers threads that outlived their attempts.  wait: how long the next attempt waits for one, up to 60 s."""

    def __init__(self, wait: timedelta) -> None:
        self._wait_seconds = min(wait.total_seconds(), LONGEST_WAIT_SECONDS)
        self._late: dict[ProcessedId, tuple[anyio.Event, Callable[[], bool], float]] = {}

    def add(self, identity: ProcessedId, *, is_in_handler: Callable[[], bool] = lambda: True) -> Callable[[], None]:
        """Remember that the thread of an effect still runs, and return a function to call when it has ended.

        is_in_handler: returns False while the thread waits for the database.
        """
        end = anyio.Event()
        self._late[identity] = end, is_in_handler, time.monotonic()

        def note_end() -> None:
            end.set()
            if self._late.get(identity, (None,))[0] is end:  # a later attempt may have left a late thread too
                del self._late[identity]

        return note_end

    async def wait_for(self, identity: ProcessedId) -> None:
        """Wait until no thread of an earlier attempt works on this message any more.

        If that takes too long, raises EffectBusy while the thread waits for the database, or TimeoutError if a handler
        seems to hang.  Only TimeoutError counts as a failed attempt.
        """
        if identity not in self._late:
            return
        end, is_in_handler, since = self._late[identity]
        with anyio.move_on_after(self._wait_seconds):
            await end.wait()
        if end.is_set():
            return
        if is_in_handler():
            raise TimeoutError("the handler still runs in the thread of an earlier attempt")
        # This is no outage any more: probably another handler hangs and blocks the database
        if time.monotonic() - since > LONGEST_OUTAGE_SECONDS:
            raise TimeoutError("the thread of an earlier attempt waits for the database, or for a handler that hangs")
        raise EffectBusy(OUTAGE_PAUSE, "the database has not answered the thread of an earlier attempt yet")

    async def wait_for_all(self) -> None:
        """Wait until all threads that outlived their attempts have ended, or until `wait` (see the class) is over."""
        with anyio.move_on_after(self._wait_seconds):
            for end, *_ in list(self._late.values()):
                await end.wait()


def run_noting_its_end(effect: Callable[[Any], None], argument: Any, ended: Future[bool]) -> None:
    """Call `effect(argument)` in the current thread, and set `ended` to whether it succeeded."""
    if not ended.set_running_or_notify_cancel():  # it is cancelled
        return
    produced = False
    try:
        effect(argument)
        produced = True
    finally:
        ended.set_result(produced)
