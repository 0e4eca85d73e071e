"""Decides when threads of synchronous handlers that outlived their attempts require a restart of the worker."""

from __future__ import annotations

import time

from reliamq.consuming.time_limit import TimeLimit

__all__ = ["HungThreads"]

GRACE_SECONDS = 30.0
"""A thread that still runs this long after its attempt has ended counts as hung."""
MAX_TRANSACTION_SECONDS = 900.0
"""A hung transaction is not tolerated any longer than this, because it may block only some handlers or tenants."""
MAX_THREADS = 100


class HungThreads:
    """Tracks the abandoned handler threads of one worker.

    Python cannot stop a thread. Only the end of the process frees its database connection and its locks.
    """

    def __init__(self) -> None:
        self._abandoned_at: dict[TimeLimit, float] = {}

    def add(self, limit: TimeLimit) -> None:
        """Record an attempt that has ended while its handler still runs in a thread."""
        self._abandoned_at[limit] = time.monotonic()

    def restart_reason(self, *, is_stalled: bool) -> str | None:
        """Return why the worker must be restarted, or None.

        Args:
            is_stalled: Whether the calling consumer has messages and has finished none for a long time.
        """
        if not self._abandoned_at:
            return None

        now = time.monotonic()
        self._abandoned_at = {limit: at for limit, at in self._abandoned_at.items() if limit.thread_effects}
        hung = {limit: now - at for limit, at in self._abandoned_at.items() if now - at >= GRACE_SECONDS}
        transaction_ages = [age for limit, age in hung.items() if limit.thread_effects == "transaction"]

        if transaction_ages and (is_stalled or max(transaction_ages) >= MAX_TRANSACTION_SECONDS):
            return f"{len(transaction_ages)} synchronous handlers hang past their timeout and hold database connections"
        if len(hung) >= MAX_THREADS:
            return f"{len(hung)} synchronous handlers hang past their timeout and hold threads"
        return None
