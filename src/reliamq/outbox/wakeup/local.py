"""The relays of this process, which any thread can wake."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

from reliamq.settings import TableSettings

__all__ = ["Wakeup", "are_muted", "register_wakeup", "wake_local_relays", "was_woken"]


class Wakeup:
    """An event with which any thread can wake one relay.

    Attributes:
        tables: Identifies the relay's outbox. None matches any.
        muted_until: Until this time on the monotonic clock, the commits of other processes do not wake the relay.
    """

    def __init__(self, tables: TableSettings | None = None) -> None:
        self.tables = tables
        self.muted_until = -inf
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake the relay. If it is not waiting, its next `wait` returns immediately."""
        # While the event is set, the relay has yet to clear it and then claim, so it will see the caller's commit
        if self._event.is_set() or self._loop.is_closed():
            return

        if threading.get_ident() == self._thread:
            self._event.set()
        else:
            self._loop.call_soon_threadsafe(self._event.set)

    @property
    def is_muted(self) -> bool:
        return time.monotonic() < self.muted_until

    async def wait(self, seconds: float | None = None) -> bool:
        """Wait for a notification, or for at most `seconds` unless that is None. Return False on timeout."""
        try:
            async with asyncio.timeout(seconds):
                await self._event.wait()
        except TimeoutError:
            return False

        self._event.clear()  # skipped on cancellation, so that the notification is kept for the next wait
        return True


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


def wake_local_relays(tables: TableSettings | None, location: str = "", *, is_remote: bool = False) -> bool:
    """Wake the relays of an outbox in this process, and return whether there are any.

    If no relay has the location, those without a location are woken. `is_remote` says that another process has
    committed.
    """
    _woken.add(tables)

    is_found = False
    for wakeup in tuple(_wakeups.get(location) or _wakeups.get("", ())):
        if tables is None or wakeup.tables in (None, tables):
            is_found = True
            if not is_remote or not wakeup.is_muted:
                wakeup.notify()
    return is_found


def are_muted(tables: TableSettings) -> bool:
    """Return whether the outbox has relays in this process, and all of them ignore the commits of other processes."""
    return {wakeup.is_muted for wakeup in tuple(_wakeups.get("", ())) if wakeup.tables in (None, tables)} == {True}


def was_woken(tables: TableSettings) -> bool:
    """Return whether the relays of this outbox were woken since the last call of this function."""
    found = tables in _woken
    _woken.discard(tables)
    return found
