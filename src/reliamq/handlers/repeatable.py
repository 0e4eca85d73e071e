"""The guard for handlers whose effects may be repeated.  It needs no store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import anyio.to_thread

from reliamq.spi import ProcessedId

__all__ = ["RepeatableGuard"]


class RepeatableGuard:
    """Runs handlers with `effects="repeatable"`, even if they have handled the message before."""

    def __init__(self, *, threads: int = 64) -> None:
        self._threads = anyio.CapacityLimiter(threads)

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """Call `effect` with None, even if the message was handled before.  Return True, because it always runs."""
        del identity  # no message is remembered
        await effect(None)
        return True

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Call `effect` with None in a thread, and return True.  If this is cancelled, the thread runs on."""
        del identity
        await anyio.to_thread.run_sync(effect, None, abandon_on_cancel=True, limiter=self._threads)
        return True
