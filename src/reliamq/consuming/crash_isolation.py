"""Runs a message in isolation if it may have crashed a process, so that no other message gets the blame (C4)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio

__all__ = ["CrashIsolation"]


class CrashIsolation:
    """Lets the attempts of a process run concurrently, except that a possible poison message runs alone."""

    def __init__(self) -> None:
        self._running = 0
        self._lock = anyio.Lock()
        self._drained = anyio.Event()
        self.barrier: anyio.Event | None = None  # while a message runs alone, others await this before they `enter`

    def enter(self) -> None:
        """Record the start of an ordinary attempt."""
        self._running += 1

    def leave(self) -> None:
        """Record the end of an ordinary attempt."""
        self._running -= 1
        if self.barrier is not None and not self._running:
            self._drained.set()

    @asynccontextmanager
    async def alone(self) -> AsyncIterator[None]:
        """Wait until no attempt runs, and let no other attempt start during the block."""
        async with self._lock:
            barrier = anyio.Event()
            self.barrier = barrier

            try:
                while self._running:
                    self._drained = anyio.Event()
                    await self._drained.wait()
                yield
            finally:
                self.barrier = None
                barrier.set()
