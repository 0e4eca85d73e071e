"""Lets rows gather on SQLite while they come all the time, but only a few at once.

There a relay takes the application's only write lock twice for each batch, however small the batch is.  Without a pause
it would take that lock about as often as the application does.  The pause grows with the time for which the relay has
never found the outbox empty, so a lone message does not wait, and neither does a backlog.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from datetime import timedelta

from reliamq.spi import OutboxRow

__all__ = ["Trickle"]

FEW_ROWS = 100
PART, LONGEST_SECONDS = 0.1, 0.05
"""A pause is a tenth of the time that the trickle has lasted, or of a lease, and at most a twentieth of a second."""


class Trickle:
    """Knows since when every claim has found a few rows."""

    def __init__(self) -> None:
        self._since: float | None = None

    @property
    def is_on(self) -> bool:
        """True if the last claim found a few rows."""
        return self._since is not None

    def note(self, rows: Sequence[OutboxRow], *, limit: int, max_bytes: int) -> None:
        """Note what a claim has found.  limit, max_bytes: how much it could have taken."""
        if not 0 < len(rows) < min(limit, FEW_ROWS) or sum(len(one.message.body) for one in rows) >= max_bytes:
            self.end()
        elif self._since is None:
            self._since = time.monotonic()

    def end(self) -> None:
        """Let the next claim begin without a pause."""
        self._since = None

    async def let_rows_gather(self, lease: timedelta) -> None:
        """Pause if the last claim found a few rows.  lease: that of the next claim, whose time runs already."""
        if self._since is not None:
            seconds = min(time.monotonic() - self._since, lease.total_seconds())
            await asyncio.sleep(min(PART * seconds, LONGEST_SECONDS))
