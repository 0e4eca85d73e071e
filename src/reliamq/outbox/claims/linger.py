"""Detects light, steady load, and then waits briefly so that each claim gets more rows.

Under such load, a relay leases all free buckets. If it left half of them to other relays, a bucket that it has just
served would lose to every other bucket that receives a row, and could starve for seconds.

A batch takes the same statements however small it is, in the database, the broker and the workers. On SQLite, it also
takes the application's only write lock twice. Neither a single message nor a backlog is delayed. On SQLite, the delay
grows with the time since the outbox was last empty. On PostgreSQL, it follows the duration of a claim, so that it is
long only if the database or the relay is short of CPU.

On SQLite, the handler of a single message goes first: the relay deletes the row a little later, because the two would
compete for the write lock.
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
"""The delay is at most this fraction of the lease. On SQLite, it is this fraction of how long the load has lasted."""
MAX_LINGER_SECONDS = 0.05
BUSY_ROWS = 3
CLAIM_DURATIONS = 4
"""On PostgreSQL, only a claim of at least `BUSY_ROWS` causes a delay, of this many times its duration."""
HANDLER_SECONDS = 0.01


class Linger:
    """Tracks how long every claim has returned only a few rows.

    Args:
        dialect: The name of the database. On MySQL, the load is only detected.
    """

    def __init__(self, dialect: str) -> None:
        self._dialect = dialect
        self._just_started = False
        self._since: float | None = None
        self._busy_claim_seconds = 0.0

    @property
    def is_active(self) -> bool:
        """Whether the last claim returned a few rows: at least one, but no backlog."""
        return self._since is not None

    def record_claim(self, rows: Sequence[OutboxRow], *, limit: int, max_bytes: int, seconds: float) -> None:
        """Record the result of a claim that had these limits, and took this long."""
        self._busy_claim_seconds = seconds if len(rows) >= BUSY_ROWS else 0.0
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
        if self._since is None:
            return

        limit = min(MAX_LINGER_SECONDS, LINGER_FRACTION * lease.total_seconds())
        if self._dialect == "sqlite":
            await asyncio.sleep(min(LINGER_FRACTION * (time.monotonic() - self._since), limit))
        elif self._dialect == "postgresql" and self._busy_claim_seconds:
            await asyncio.sleep(min(CLAIM_DURATIONS * self._busy_claim_seconds, limit))

    async def yield_to_handlers(self) -> None:
        """On SQLite, sleep after the first small batch was sent, so that its handlers go first."""
        if self._just_started and self._dialect == "sqlite":
            await asyncio.sleep(HANDLER_SECONDS)
