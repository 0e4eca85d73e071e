"""Wakes the relays of this process when one of its transactions has committed messages.

This only reduces latency. If another process commits the messages, or this process dies before it wakes a relay, the
relays find the messages on their next poll.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.settings import TableSettings

__all__ = ["Wakeup", "register_wakeup", "wake_relays", "was_woken"]


class Wakeup:
    """An event with which any thread can wake one relay. `tables` identifies its outbox, and None matches any."""

    def __init__(self, tables: TableSettings | None = None) -> None:
        self.tables = tables
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake the relay. If it is not waiting, its next `wait` returns immediately."""
        # While the event is set, the relay has yet to clear it and then claim, so it will see the caller's commit
        if not self._event.is_set() and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self) -> None:
        """Wait for a notification."""
        await self._event.wait()
        self._event.clear()  # skipped on cancellation, so that the notification is kept for the next wait


_wakeups: set[Wakeup] = set()  # needs no lock, because adding, discarding and copying are atomic
_woken: set[TableSettings | None] = set()
if hasattr(os, "register_at_fork"):  # a forked child has none of its parent's relays
    os.register_at_fork(after_in_child=_wakeups.clear)


@contextmanager
def register_wakeup(tables: TableSettings | None = None) -> Iterator[Wakeup]:
    """Yield a `Wakeup` that `wake_relays` notifies, for the outbox in `tables` or, by default, for all outboxes."""
    wakeup = Wakeup(tables)
    _wakeups.add(wakeup)
    try:
        yield wakeup
    finally:
        _wakeups.discard(wakeup)


def wake_relays(tables: TableSettings | None = None) -> None:
    """Make the relays of this process poll for new messages immediately. This is thread-safe.

    Commits of SQLAlchemy sessions and of Django call this automatically. Call it yourself after a commit on a plain
    connection; otherwise a relay finds the messages on its next poll. A relay that is backing off after a broker or
    database failure finishes its backoff first.

    Args:
        tables: Wake only the relays of the outbox with this prefix and schema. By default, wake all relays.
    """
    _woken.add(tables)
    for wakeup in _wakeups.copy():
        if tables is None or wakeup.tables in (None, tables):
            wakeup.notify()


def was_woken(tables: TableSettings) -> bool:
    """Return whether `wake_relays` was called for this outbox since the last call of this function."""
    found = tables in _woken
    _woken.discard(tables)
    return found
