"""Connects a client, such as a publisher, in a background task, so that an unavailable broker blocks nothing else."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, Generic, TypeVar

import anyio

from reliamq.brokers.availability import is_transient
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.settings import Settings
from reliamq.spi import Backend, BrokerUnavailable

__all__ = ["BackgroundConnection", "closing_all", "connecting_at_startup", "wait_for_first_attempts"]

logger = logging.getLogger("reliamq.app")
T = TypeVar("T")

PERMANENT_ERROR_DELAY_SECONDS = 10.0
"""The retry delay after an error that an operator must fix. It is long because each audit loads the broker."""
MIN_STARTUP_WAIT_SECONDS = 5.0
"""Audits get this long even with a shorter `start_deadline`, which never interrupts a single broker's audit either."""


class BackgroundConnection(Generic[T]):
    """Retries opening a client until that succeeds, and keeps it open until `close`.

    Args:
        label: Names the server in logs and errors.
        backend: The broker.
        connect: Returns the client's context manager, once per attempt.

    Attributes:
        client: The client, or None until it is open.
        error: The error of the last attempt, or None.
        opened: Set when the client is open.
    """

    def __init__(self, label: str, backend: Backend, connect: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._label = label
        self._backend = backend
        self._connect = connect
        self._attempted = asyncio.Event()
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

        self.client: T | None = None
        self.error: Exception | None = None
        self.opened = asyncio.Event()

    def start(self) -> None:
        """Start connecting. Further calls have no effect."""
        self._task = self._task or asyncio.create_task(self._keep_open(), name=self._label)

    async def wait_for_first_attempt(self) -> None:
        """Start connecting, and wait until the first attempt has succeeded or failed."""
        self.start()
        await self._attempted.wait()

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
        return None if is_transient(self.error) and self._backend.capabilities.networked else self.error

    async def close(self) -> None:
        """Close the client, or stop connecting."""
        self._closing.set()
        if self._task is None:
            return

        if self.client is None:
            await end_tasks([self._task])
        else:
            await self._task

    async def _keep_open(self) -> None:
        # The same task enters and exits the context, because a backend may have a task group in it
        async with AsyncExitStack() as stack:
            delay = RetryDelay(first=0.2, ceiling=2.0)
            while not await self._attempt(stack):
                seconds = delay.longer() if self.permanent_error() is None else PERMANENT_ERROR_DELAY_SECONDS
                await anyio.sleep(seconds)

            await self._closing.wait()

    async def _attempt(self, stack: AsyncExitStack) -> bool:
        previous_kind = self._error_kind()
        try:
            self.client = await stack.enter_async_context(self._connect())
            self.error = None
            self.opened.set()
        except Exception as error:  # one broker's failure must not affect the others
            self.error = error

        self._attempted.set()
        if self._error_kind() != previous_kind:
            self._log_state()
        return self.error is None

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
        await asyncio.gather(*(connection.wait_for_first_attempt() for connection in connections))


@asynccontextmanager
async def closing_all(connections: Collection[BackgroundConnection[Any]]) -> AsyncIterator[None]:
    """Close all connections concurrently when the block ends, even if it is cancelled."""

    async def close() -> None:
        for error in await asyncio.gather(*(connection.close() for connection in connections), return_exceptions=True):
            if error is not None:
                raise error

    try:
        yield
    finally:
        await run_shielded(close())


@asynccontextmanager
async def connecting_at_startup(
    connections: Collection[BackgroundConnection[Any]], settings: Settings
) -> AsyncIterator[None]:
    """Wait for the first attempts and raise any permanent error. Keep retrying the other errors during the block."""
    seconds = max(settings.start_deadline.total_seconds(), MIN_STARTUP_WAIT_SECONDS)

    async with closing_all(connections):
        await wait_for_first_attempts(connections, seconds)
        for connection in connections:
            if (error := connection.permanent_error()) is not None:
                raise error

        yield
