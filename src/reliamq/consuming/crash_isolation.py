"""Runs a message alone if it may have killed a process, so that no other message is blamed for a crash (C4)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio

__all__ = ["CrashIsolation"]


class CrashIsolation:
    """Lets the attempts in a process run side by side, but runs a message alone if it may have killed a process."""

    def __init__(self) -> None:
        self._running = 0
        self._turn = anyio.Lock()
        self._quiet = anyio.Event()
        self.gate: anyio.Event | None = None  # while a message runs alone, others await this before they `enter`

    def enter(self) -> None:
        """Note that an attempt starts."""
        self._running += 1

    def leave(self) -> None:
        """Note that an attempt has ended."""
        self._running -= 1
        if self.gate is not None and not self._running:
            self._quiet.set()

    @asynccontextmanager
    async def alone(self) -> AsyncIterator[None]:
        """Wait until no attempt runs, and let no other attempt start while the `with` block runs."""
        async with self._turn:
            self.gate = gate = anyio.Event()
            try:
                while self._running:
                    self._quiet = anyio.Event()
                    await self._quiet.wait()
                yield
            finally:
                self.gate = None
                gate.set()
