"""Lets the users of a connection pool share its open connections while it cannot open another.

Many faults affect only new connections: a changed password, an expired certificate, a failure of DNS, a full server.
They cannot be told from an outage by their errors. An outage, however, also ends the open connections, and so the wait.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Protocol

from reliamq.runtime.backoff import RetryDelay

__all__ = ["PoolGrowth", "TaskQueue", "ThreadQueue"]


RETRY_SECONDS = 1.0
"""The shortest pause between the attempts to connect. After a slow failure, the pause is as long as that attempt."""
FIRST_POLL_SECONDS = 0.001
MAX_POLL_SECONDS = 0.02


class Pool(Protocol):
    def has_open(self) -> bool:
        """Return whether a connection is open, as far as the client knows. It may be in use."""

    def has_idle(self) -> bool:
        """Return whether an open connection is free."""


class TaskQueue:
    """Serves tasks in their order of arrival. The first one polls, so that a healthy pool needs no notifications."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait_until(self, is_ready: Callable[[], bool]) -> None:
        delay = RetryDelay(first=FIRST_POLL_SECONDS, ceiling=MAX_POLL_SECONDS)
        async with self._lock:
            while not is_ready():  # noqa: ASYNC110
                await asyncio.sleep(delay.longer())


class ThreadQueue:
    """Like `TaskQueue`, for threads. Its coroutine blocks, and never suspends."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def wait_until(self, is_ready: Callable[[], bool]) -> None:
        delay = RetryDelay(first=FIRST_POLL_SECONDS, ceiling=MAX_POLL_SECONDS)
        with self._lock:
            while not is_ready():
                time.sleep(delay.longer())  # noqa: ASYNC251  # there is no event loop


class PoolGrowth:
    """Queues the users of one pool from a failure to connect until the next success.

    Args:
        pool: The pool.
        queue: Determines how its users wait.
        seconds: How long a user waits for an open connection.
        report: Logs the error of a user that has got a connection after all.
        unrelated: The errors of the pool that are not a failure to connect.
    """

    def __init__(
        self,
        pool: Pool,
        queue: TaskQueue | ThreadQueue,
        *,
        seconds: float,
        report: Callable[[Exception], None],
        unrelated: tuple[type[Exception], ...] = (),
    ) -> None:
        self._pool = pool
        self._queue = queue
        self._seconds = seconds
        self._report = report
        self._unrelated = unrelated
        self._retry_at: float | None = None  # None while the pool can grow
        self._pause = RETRY_SECONDS

    async def acquire[T](self, take_or_connect: Callable[[], Awaitable[T]]) -> T:
        """Return a connection. Raises the error of connecting if none is open, or none becomes free in time."""
        deadline = time.monotonic() + self._seconds
        failure: Exception | None = None

        while True:
            is_probe = self._retry_at is not None and not await self._wait_for_idle(deadline)
            began_at = time.monotonic()
            if failure is not None and (began_at >= deadline or not self._pool.has_open()):
                raise failure

            try:
                connection = await take_or_connect()
            except Exception as error:  # the errors of clients have no common base class
                if isinstance(error, self._unrelated) or not self._pool.has_open():
                    raise
                if failure is None:  # a connect timeout may have used up the time
                    deadline = max(deadline, time.monotonic() + RETRY_SECONDS)
                failure = error
                self._pause = max(RETRY_SECONDS, time.monotonic() - began_at)
                self._retry_at = time.monotonic() + self._pause
            else:
                if is_probe:
                    self._retry_at = None
                if failure is not None:
                    self._report(failure)
                return connection

    async def _wait_for_idle(self, deadline: float) -> bool:
        """Wait for a free connection. Return False if the caller should try to connect instead, or give up."""

        def is_ready() -> bool:
            retry_at = self._retry_at
            now = time.monotonic()
            if retry_at is None or now >= deadline or self._pool.has_idle() or not self._pool.has_open():
                return True
            if now < retry_at:
                return False

            self._retry_at = now + self._pause  # the other users keep waiting
            return True

        await self._queue.wait_until(is_ready)
        return self._pool.has_idle()
