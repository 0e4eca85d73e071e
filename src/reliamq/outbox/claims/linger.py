"""Detects light, steady load, and on SQLite waits briefly so that each claim gets more rows.

Under such load, a relay leases all free buckets. If it left half of them to other relays, a bucket that it has just
served would lose to every other bucket that receives a row, and could starve for seconds.

On SQLite, a relay takes the application's only write lock twice per batch, however small the batch is. Without
lingering, it would take the lock about as often as the application does. The delay grows with the time since the outbox
was last empty, so neither a single message nor a backlog is delayed. The handler of a single message needs the lock
too, and gets it before the relay deletes the row.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from datetime import timedelta

from reliamq.spi import OutboxRow

__all__ = ["Linger"]

FEW_ROWS = 100
LINGER_FRACTION = 0.1
"""The delay as a fraction of how long the light load has lasted, or of the lease if that is shorter."""
MAX_LINGER_SECONDS = {"sqlite": 0.05, "postgresql": 0.025}
HANDLER_SECONDS = 0.01


class Linger:
    """Tracks how long every claim has returned only a few rows.

    Args:
        dialect: The name of the database. On MySQL, the load is only detected.
    """

    def __init__(self, dialect: str) -> None:
        self._max_seconds = MAX_LINGER_SECONDS.get(dialect, 0.0)
        self._has_one_writer = dialect == "sqlite"
        self._just_started = False
        self._since: float | None = None

    @property
    def is_active(self) -> bool:
        """Whether the last claim returned a few rows: at least one, but no backlog."""
        return self._since is not None

    def record_claim(self, rows: Sequence[OutboxRow], *, limit: int, max_bytes: int) -> None:
        """Record the result of a claim that had these limits."""
        self._just_started = False
        if not 0 < len(rows) < min(limit, FEW_ROWS) or sum(len(row.message.body) for row in rows) >= max_bytes:
            self.reset()
        elif self._since is None:
            self._since = time.monotonic()
            self._just_started = True

    def reset(self) -> None:
        """Let the next claim start without a delay."""
        self._since = None

    async def wait_for_rows(self, lease: timedelta) -> None:
        """Sleep if the last claim returned a few rows. The sleep counts against `lease`, the next claim's lease."""
        if self._max_seconds and self._since is not None:
            seconds = min(time.monotonic() - self._since, lease.total_seconds())
            await asyncio.sleep(min(LINGER_FRACTION * seconds, self._max_seconds))

    async def yield_to_handlers(self) -> None:
        """Sleep after the first small batch was sent, so that its handlers get the write lock first."""
        if self._has_one_writer and self._just_started:
            await asyncio.sleep(HANDLER_SECONDS)
