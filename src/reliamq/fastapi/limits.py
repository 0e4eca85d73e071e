"""Applies `Depends(max_concurrency=…)` to handlers, which run in tasks and in threads.

FastAPI's own semaphore is private and only works in an event loop, so the limit for handlers is separate from the limit
for endpoints.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from fastapi.params import Depends

__all__ = ["ConcurrencyLimit", "limit_for"]


class ConcurrencyLimit:
    """A fair semaphore for both tasks and threads."""

    def __init__(self, permits: int) -> None:
        self._free = permits
        self._lock = threading.Lock()
        self._waiters: dict[Future[None], None] = {}

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Hold a permit during the block, waiting for it in the event loop."""
        with self._request() as granted:
            await asyncio.wrap_future(granted)
            yield

    @contextmanager
    def hold_in_thread(self) -> Iterator[None]:
        """Hold a permit during the block, blocking this thread until one is free."""
        with self._request() as granted:
            granted.result()
            yield

    @contextmanager
    def _request(self) -> Iterator[Future[None]]:
        granted: Future[None] = Future()
        granted.set_running_or_notify_cancel()  # a cancelled task must not cancel it
        with self._lock:
            self._waiters[granted] = None
            self._grant()

        try:
            yield granted
        finally:
            with self._lock:
                if granted.done():
                    self._free += 1
                    self._grant()
                else:
                    del self._waiters[granted]

    def _grant(self) -> None:
        if self._free and self._waiters:
            first = next(iter(self._waiters))
            del self._waiters[first]
            self._free -= 1
            first.set_result(None)


_by_declaration: dict[Depends, ConcurrencyLimit] = {}
_by_parameter: dict[tuple[Callable[..., Any], str], ConcurrencyLimit] = {}


def limit_for(depends: Depends, owner: Callable[..., Any], parameter: str) -> ConcurrencyLimit | None:
    """Return the limit that a parameter of `owner` declares. All uses of the same `Depends` object share a limit."""
    permits = getattr(depends, "max_concurrency", None)  # older versions of FastAPI lack it
    if permits is None:
        return None

    # A postponed annotation creates a new `Depends` each time it is evaluated
    if (owner, parameter) not in _by_parameter:
        limit = _by_declaration.setdefault(depends, ConcurrencyLimit(permits))
        _by_parameter.setdefault((owner, parameter), limit)
    return _by_parameter[owner, parameter]
