"""The relays of this process, which any thread can wake."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.settings import TableSettings

__all__ = ["Wakeup", "is_woken", "register_wakeup", "wake_local_relays", "was_woken"]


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


_wakeups: dict[str, set[Wakeup]] = {}  # by location. It needs no lock, because each operation on it is atomic
_woken: set[TableSettings | None] = set()
if hasattr(os, "register_at_fork"):  # a forked child has none of its parent's relays
    os.register_at_fork(after_in_child=_wakeups.clear)


@contextmanager
def register_wakeup(tables: TableSettings | None = None, location: str = "") -> Iterator[Wakeup]:
    """Yield a `Wakeup` that is notified of commits to an outbox.

    Args:
        tables: The prefix and schema of the outbox. By default, all outboxes match.
        location: For a tenant's outbox, the result of `reliamq.outbox.wakeup.channel.locate`.
    """
    wakeup = Wakeup(tables)
    registered = _wakeups.setdefault(location, set())
    registered.add(wakeup)
    try:
        yield wakeup
    finally:
        registered.discard(wakeup)


def wake_local_relays(tables: TableSettings | None, location: str = "") -> bool:
    """Wake the relays of an outbox in this process, and return whether there are any.

    If no relay has the location, those without a location are woken.
    """
    _woken.add(tables)

    is_found = False
    for wakeup in tuple(_wakeups.get(location) or _wakeups.get("", ())):
        if tables is None or wakeup.tables in (None, tables):
            wakeup.notify()
            is_found = True
    return is_found


def is_woken(tables: TableSettings) -> bool:
    """Return what `was_woken` would return, without resetting it."""
    return tables in _woken


def was_woken(tables: TableSettings) -> bool:
    """Return whether the relays of this outbox were woken since the last call of this function."""
    found = tables in _woken
    _woken.discard(tables)
    return found
