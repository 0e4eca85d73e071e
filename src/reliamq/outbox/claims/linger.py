"""Tells a trickle, in which rows come all the time but only a few at once, and lets such rows gather on SQLite.

In a trickle a relay takes all free buckets.  If it left half of them to other relays, a bucket that it has just served
would lose against every other one that gets a row, and could wait for seconds.

On SQLite a relay takes the application's only write lock twice for each batch, however small the batch is.  Without a
pause it would take that lock about as often as the application does.  The pause grows with the time for which the relay
has never found the outbox empty, so a lone message does not wait, and neither does a backlog.  The handler of a lone
message needs that lock too, and gets it before the relay removes the row.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from datetime import timedelta

from reliamq.spi import OutboxRow

__all__ = ["Linger"]

FEW_ROWS = 100
PART, LONGEST_SECONDS = 0.1, 0.05
"""A pause is a tenth of the time that the trickle has lasted, or of a lease, and at most a twentieth of a second."""
HANDLER_SECONDS = 0.01


class Linger:
    """Knows since when every claim has found a few rows.  pauses: whether it lets rows gather."""

    def __init__(self, *, pauses: bool) -> None:
        self._pauses, self._has_just_begun = pauses, False
        self._since: float | None = None

    @property
    def is_on(self) -> bool:
        """True if the last claim found a few rows."""
        return self._since is not None

    def note(self, rows: Sequence[OutboxRow], *, limit: int, max_bytes: int) -> None:
        """Note what a claim has found.  limit, max_bytes: how much it could have taken."""
        self._has_just_begun = False
        if not 0 < len(rows) < min(limit, FEW_ROWS) or sum(len(one.message.body) for one in rows) >= max_bytes:
            self.end()
        elif self._since is None:
            self._since, self._has_just_begun = time.monotonic(), True

    def end(self) -> None:
        """Let the next claim begin without a pause."""
        self._since = None

    async def let_rows_gather(self, lease: timedelta) -> None:
        """Pause if the last claim found a few rows.  lease: that of the next claim, whose time runs already."""
        if self._pauses and self._since is not None:
            seconds = min(time.monotonic() - self._since, lease.total_seconds())
            await asyncio.sleep(min(PART * seconds, LONGEST_SECONDS))

    async def let_handlers_write(self) -> None:
        """Pause after the first rows of a trickle were sent."""
        if self._pauses and self._has_just_begun:
            await asyncio.sleep(HANDLER_SECONDS)
