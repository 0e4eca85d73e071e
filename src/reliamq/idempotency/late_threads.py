"""Tracks the threads of plain `def` handlers that are still running after their attempts have ended.

A thread cannot be stopped, so its effect may still happen. The next attempt at the same message therefore waits for
the thread. If the thread hangs, that attempt fails instead of taking another thread and another connection.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, NamedTuple

import anyio

from reliamq.spi import EffectBusy, ProcessedId

__all__ = ["OUTAGE_PAUSE", "LateThreads", "run_and_report"]

MAX_WAIT_SECONDS = 60.0
"""The maximum time that an attempt waits for an earlier thread. It must be less than `OVERHEAD_SECONDS`."""
MAX_OUTAGE_SECONDS = 900.0
OUTAGE_PAUSE = timedelta(seconds=2)


class _LateThread(NamedTuple):
    ended: anyio.Event
    is_in_handler: Callable[[], bool]
    since: float


class LateThreads:
    """Tracks threads that outlived their attempts.

    Args:
        wait: How long the next attempt waits for such a thread. It is capped at 60 s.
    """

    def __init__(self, wait: timedelta) -> None:
        self._wait_seconds = min(wait.total_seconds(), MAX_WAIT_SECONDS)
        self._late: dict[ProcessedId, _LateThread] = {}

    def add(self, identity: ProcessedId, *, is_in_handler: Callable[[], bool] = lambda: True) -> Callable[[], None]:
        """Record that a message's thread is still running, and return a function to call when it has ended.

        Args:
            identity: The message.
            is_in_handler: Returns False while the thread waits for the database.
        """
        thread = _LateThread(anyio.Event(), is_in_handler, time.monotonic())
        self._late[identity] = thread

        def note_end() -> None:
            thread.ended.set()
            if self._late.get(identity) is thread:  # a later attempt may have left a late thread too
                del self._late[identity]

        return note_end

    async def wait_for(self, identity: ProcessedId) -> None:
        """Wait until no thread of an earlier attempt is working on this message.

        Raises:
            EffectBusy: The thread is still waiting for the database. This uses up no attempt.
            TimeoutError: A handler seems to hang. This counts as a failed attempt.
        """
        if identity not in self._late:
            return

        thread = self._late[identity]
        with anyio.move_on_after(self._wait_seconds):
            await thread.ended.wait()
        if thread.ended.is_set():
            return

        if thread.is_in_handler():
            raise TimeoutError("the handler still runs in the thread of an earlier attempt")
        # Too long for an outage: another handler probably hangs and blocks the database
        if time.monotonic() - thread.since > MAX_OUTAGE_SECONDS:
            raise TimeoutError("the thread of an earlier attempt waits for the database, or for a handler that hangs")
        raise EffectBusy(OUTAGE_PAUSE, "the database has not answered the thread of an earlier attempt yet")

    async def wait_for_all(self) -> None:
        """Wait until all late threads have ended, but no longer than `wait`."""
        with anyio.move_on_after(self._wait_seconds):
            for thread in list(self._late.values()):
                await thread.ended.wait()


def run_and_report(effect: Callable[[Any], None], argument: Any, ended: Future[bool]) -> None:
    """Call `effect(argument)` in the current thread, and set `ended` to whether it succeeded."""
    if not ended.set_running_or_notify_cancel():  # cancelled before the thread started
        return

    succeeded = False
    try:
        effect(argument)
        succeeded = True
    finally:
        ended.set_result(succeeded)
