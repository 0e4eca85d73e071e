"""Connects a client, such as a publisher, in a background task, so that an unavailable broker blocks nothing else."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import anyio

from reliamq.outages import is_broker_outage
from reliamq.runtime.retrying import retry
from reliamq.runtime.tasks import end_tasks, gather_all, run_shielded
from reliamq.spi import Backend, BrokerUnavailable

__all__ = ["BackgroundConnection", "closing_all", "wait_for_first_attempts"]

logger = logging.getLogger("reliamq.app")

PERMANENT_ERROR_DELAY_SECONDS = 10.0
"""The retry delay after an error that an operator must fix. It is long because each audit loads the broker."""


class BackgroundConnection[T]:
    """Retries opening a client until that succeeds, and keeps it open until `close`.

    Args:
        label: Names the server in logs and errors.
        backend: The broker.
        connect: Returns the client's context manager, once per attempt.

    Attributes:
        client: The client, or None until it is open and after it has crashed.
        error: The error of the last attempt, or None.
        opened: Set when the client has opened.
        waiters: The callers of `wait_in_line`, in call order.
    """

    def __init__(self, label: str, backend: Backend, connect: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._label = label
        self._backend = backend
        self._attempted = asyncio.Event()
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._waking = threading.Lock()
        self._has_woken = False

        self.connect = connect
        self.client: T | None = None
        self.error: Exception | None = None
        self.opened = asyncio.Event()
        self.waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    def start(self) -> None:
        """Start connecting. Further calls have no effect."""
        self._task = self._task or asyncio.create_task(self._keep_open(), name=self._label)

    async def wait_for_first_attempt(self) -> None:
        """Start connecting, and wait until the first attempt has succeeded or failed."""
        self.start()
        await self._attempted.wait()

    async def wait_in_line(self, seconds: float) -> None:
        """Wait up to `seconds` for the client, or until `close`. Callers resume in order, and may be in any thread."""
        waiter = asyncio.Event()
        loop = asyncio.get_running_loop()
        with self._waking:
            self.waiters[waiter] = loop
            if self._has_woken:
                loop.call_soon(waiter.set)  # behind the callers that were just woken

        try:
            with anyio.move_on_after(seconds):
                await waiter.wait()
        finally:
            del self.waiters[waiter]

    def require(self) -> T:
        """Return the client. Raises BrokerUnavailable if it is not open yet, or the error with which it crashed."""
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task.result()

        if self.client is None:
            reason = self.error.detail if isinstance(self.error, BrokerUnavailable) else self.error
            detail = f"{self._label} cannot be used yet: {reason or 'it has not answered'}"
            raise BrokerUnavailable(self._backend.url, detail) from self.error
        return self.client

    def permanent_error(self) -> Exception | None:
        """Return the last error if a retry is unlikely to fix it."""
        return None if is_broker_outage(self.error) and self._backend.capabilities.networked else self.error

    async def close(self) -> None:
        """Close the client, or stop connecting."""
        self._closing.set()
        self._wake_waiters()
        if self._task is None:
            return

        if self.opened.is_set():
            await self._task
        else:
            await end_tasks([self._task])

    async def _keep_open(self) -> None:
        try:
            # The same task enters and exits the context, because a backend may have a task group in it
            async with AsyncExitStack() as stack:
                self.client = await retry(
                    lambda: stack.enter_async_context(self.connect()),
                    when=lambda error: True,  # one broker's failure must not affect the others
                    on_retry=self._record_attempt,
                    max_delay=2.0,
                )
                self.opened.set()
                self._record_attempt(None)
                self._wake_waiters()
                await self._closing.wait()
        except Exception as error:
            self.client = None
            self.error = error
            raise

    def _record_attempt(self, error: Exception | None) -> float | None:
        """Store the outcome of an attempt, and log a change. Return the delay if it differs from the backoff."""
        previous_kind = self._error_kind()
        self.error = error
        self._attempted.set()

        if self._error_kind() != previous_kind:
            self._log_state()
        return None if self.permanent_error() is None else PERMANENT_ERROR_DELAY_SECONDS

    def _wake_waiters(self) -> None:
        with self._waking:
            self._has_woken = True
            for waiter, loop in self.waiters.copy().items():
                with suppress(RuntimeError):  # the caller's event loop has closed
                    loop.call_soon_threadsafe(waiter.set)

    def _error_kind(self) -> tuple[type, bool]:
        return type(self.error), self.permanent_error() is None

    def _log_state(self) -> None:
        if self.error is None:
            logger.info("%s can be used now", self._label)
        else:
            level = logging.WARNING if self.permanent_error() is None else logging.ERROR
            logger.log(level, "%s cannot be used: %s", self._label, self.error)


async def wait_for_first_attempts(connections: Collection[BackgroundConnection[Any]], seconds: float) -> None:
    """Start all connections, and wait up to `seconds` for their first attempts."""
    with anyio.move_on_after(seconds):
        await gather_all(connection.wait_for_first_attempt() for connection in connections)


@asynccontextmanager
async def closing_all(connections: Collection[BackgroundConnection[Any]]) -> AsyncIterator[None]:
    """Close all connections concurrently when the block ends, even if it is cancelled."""
    try:
        yield
    finally:
        await run_shielded(gather_all(connection.close() for connection in connections))
