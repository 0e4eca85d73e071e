"""Opens a part of a broker, such as a publisher, in a task of its own, so that nobody has to wait for that broker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, Generic, TypeVar

import anyio

from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.spi import Backend, BrokerUnavailable, DurabilityError

__all__ = ["BackgroundConnection", "closing_all", "try_all"]

logger = logging.getLogger("reliamq.app")
T = TypeVar("T")
REFUSED_SECONDS = 10.0
"""The pause after a fault that people must mend, because an audit is work for the broker."""


class BackgroundConnection(Generic[T]):
    """Tries to open a part of a broker until that succeeds, and keeps the part open until `close`.

    label: names the broker for people.  opening: makes the part's context manager, once for each attempt.
    part: None until it is open.  fault: why the last attempt failed.  opened: is set when the part is open.
    """

    def __init__(self, label: str, backend: Backend, opening: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._label, self._backend, self._opening = label, backend, opening
        self.part: T | None = None
        self.fault: Exception | None = None
        self.opened, self._tried, self._closing = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Begin to open the part, unless that has begun already."""
        self._task = self._task or asyncio.create_task(self._keep_open(), name=self._label)

    async def try_once(self) -> None:
        """Wait until the first attempt to open the part has ended, whatever came of it."""
        self.begin()
        await self._tried.wait()

    def now(self) -> T:
        """Return the part.  Raises BrokerUnavailable if it is not open yet, and its own error if it broke."""
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task.result()
        if self.part is None:
            why = self.fault.detail if isinstance(self.fault, BrokerUnavailable) else self.fault
            detail = f"{self._label} cannot be used yet: {why or 'it has not answered'}"
            raise BrokerUnavailable(self._backend.url, detail) from self.fault
        return self.part

    def lasting_fault(self) -> Exception | None:
        """Return why the part is not open, unless waiting will probably mend that."""
        fault = self.fault
        passes = isinstance(fault, BrokerUnavailable) or (isinstance(fault, DurabilityError) and fault.passing)
        return None if passes and self._backend.capabilities.networked else fault

    async def close(self) -> None:
        """Close the part, or stop trying to open it."""
        self._closing.set()
        if self._task is not None:
            await (end_tasks([self._task]) if self.part is None else self._task)

    async def _keep_open(self) -> None:
        # One task enters and leaves the context, because a backend may have a task group in it
        async with AsyncExitStack() as stack:
            pause = RetryDelay(first=0.2, ceiling=2.0)
            while not await self._open(stack):
                seconds = pause.longer() if self.lasting_fault() is None else REFUSED_SECONDS
                await anyio.sleep(seconds)
            await self._closing.wait()

    async def _open(self, stack: AsyncExitStack) -> bool:
        before = self._kind_of_fault()
        try:
            self.part, self.fault = await stack.enter_async_context(self._opening()), None
            self.opened.set()
        except Exception as error:  # whatever is wrong with this broker, the others go on
            self.fault = error
        self._tried.set()
        if self._kind_of_fault() != before:
            self._log()
        return self.fault is None

    def _kind_of_fault(self) -> tuple[type, bool]:
        return type(self.fault), self.lasting_fault() is None

    def _log(self) -> None:
        if self.fault is None:
            logger.info("%s can be used now", self._label)
        else:
            level = logging.WARNING if self.lasting_fault() is None else logging.ERROR
            logger.log(level, "%s cannot be used: %s", self._label, self.fault)


async def try_all(parts: Collection[BackgroundConnection[Any]], seconds: float) -> None:
    """Try to open all parts at the same time, and wait up to `seconds` for the first attempts."""
    with anyio.move_on_after(seconds):
        await asyncio.gather(*(one.try_once() for one in parts))


@asynccontextmanager
async def closing_all(parts: Collection[BackgroundConnection[Any]]) -> AsyncIterator[None]:
    """Close all parts at the same time when the `with` block ends, even if it is cancelled."""

    async def close() -> None:
        for error in await asyncio.gather(*(one.close() for one in parts), return_exceptions=True):
            if error is not None:
                raise error

    try:
        yield
    finally:
        await run_shielded(close())
