"""Wakes the relays of this process when a transaction of this process has committed messages.

This only saves time.  If another process commits the messages, or if this process dies before it wakes a relay, the
relays find the messages when they next look at the table.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.settings import TableSettings

__all__ = ["Wakeup", "ringing", "wake_relays", "was_woken"]


class Wakeup:
    """An event by which any thread can wake one relay of this process.  tables: its outbox; None: any outbox."""

    def __init__(self, tables: TableSettings | None = None) -> None:
        self.tables = tables
        self._loop = asyncio.get_running_loop()
        self._rung = asyncio.Event()

    def ring(self) -> None:
        """End the relay's `wait`.  If the relay is not waiting, its next `wait` ends at once."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._rung.set)

    async def wait(self) -> None:
        """Wait until the bell is rung."""
        await self._rung.wait()
        self._rung.clear()  # not if this is cancelled, so that a ring is not lost, but ends the next wait


_bells: set[Wakeup] = set()  # needs no lock, because adding, discarding and copying are atomic
_woken: set[TableSettings | None] = set()
if hasattr(os, "register_at_fork"):  # a forked child has none of its parent's relays
    os.register_at_fork(after_in_child=_bells.clear)


@contextmanager
def ringing(tables: TableSettings | None = None) -> Iterator[Wakeup]:
    """Give the `with` block a bell, which `wake_relays` rings.  tables: only for this outbox; None: for all."""
    bell = Wakeup(tables)
    _bells.add(bell)
    try:
        yield bell
    finally:
        _bells.discard(bell)


def wake_relays(tables: TableSettings | None = None) -> None:
    """Make the relays of this process look for new messages at once.  Any thread may call this.

    Commits of SQLAlchemy sessions and of Django call it by themselves.  After a commit on a plain connection, call it
    yourself; otherwise a relay finds the messages when it next looks.  A relay that pauses because the broker or the
    database failed looks only after its pause.
    tables: wake only the relays of the outbox with this prefix and schema; None: wake all.
    """
    _woken.add(tables)
    for bell in _bells.copy():
        if tables is None or bell.tables in (None, tables):
            bell.ring()


def was_woken(tables: TableSettings) -> bool:
    """Return whether `wake_relays` has named this outbox since the last call of this function."""
    found = tables in _woken
    _woken.discard(tables)
    return found
