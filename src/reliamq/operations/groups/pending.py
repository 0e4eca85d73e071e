"""Reads which messages a group has not finished, and waits until it has finished them."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from reliamq.brokers.backlog import list_pending
from reliamq.history.tracking.spool import IdSet, Spool
from reliamq.spi import Backend, BrokerUnavailable, NotSupported, PendingListing, ScansPending

__all__ = ["CatchUp", "Pending", "scan_pending"]

POLL_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class Pending:
    """The ids of all pending messages of a group, and of those that wait for a non-blocking retry."""

    ids: IdSet
    deferred: IdSet


class _SpooledListing(PendingListing):
    def __init__(self, pending: Pending, on_progress: Callable[[int], None]) -> None:
        super().__init__()
        self._pending = pending
        self._on_progress = on_progress

    def add(self, message_id: str, *, is_retrying: bool = False) -> None:
        self._pending.ids.add(message_id)

    def mark_deferred(self, message_id: str) -> None:
        self._pending.deferred.add(message_id)

    def may_read(self, remaining: int = 1) -> bool:
        self._on_progress(len(self._pending.ids))
        return True


async def scan_pending(
    backend: Backend, topic: str, group: str, spool: Spool, on_progress: Callable[[str], None]
) -> Pending:
    """Return every message that was confirmed before the call, and that the group has not finished after it.

    Raises:
        BrokerUnavailable: The broker has not listed all of them, or the group does not exist.
    """
    if not isinstance(backend, ScansPending):
        raise NotSupported(f"backend '{backend.name}' does not list pending messages")

    def report(count: int) -> None:
        on_progress(f"topic '{topic}': listed {count} pending messages of group '{group}'")

    pending = Pending(IdSet(spool), IdSet(spool))
    listings = await list_pending(backend, [(topic, group)], lambda: _SpooledListing(pending, report), seconds=None)

    listing = listings.get((topic, group))
    if not isinstance(listing, PendingListing) or listing.unlisted or listing.unlisted_retries:
        raise BrokerUnavailable(
            backend.url, f"it has not listed all pending messages of group '{group}' of topic '{topic}'; try again"
        )
    return pending


class CatchUp:
    """Observes whether a group has finished all messages from before now, while publishers add more.

    Args:
        backend: The broker.
        topic: The name of the topic.
        group: The name of the group.
        ignores_retries: Whether to ignore the non-blocking retries that the broker cannot list.

    Attributes:
        obstacle: Why the last check has failed.
        has_unlisted_retries: Whether the last check has seen such retries.
    """

    def __init__(self, backend: Backend, topic: str, group: str, *, ignores_retries: bool) -> None:
        self.obstacle = ""
        self.has_unlisted_retries = False
        self._backend = backend
        self._key = (topic, group)
        self._ignores_retries = ignores_retries
        self._remaining: set[str] | None = None
        self._count = math.inf

    async def check(self) -> bool:
        """Return whether the messages of the first complete listing are finished."""
        listing = (await list_pending(self._backend, [self._key])).get(self._key, "the group does not exist")
        if not isinstance(listing, PendingListing):
            self.obstacle = listing
            return False

        self.has_unlisted_retries = bool(listing.unlisted_retries)
        self._count = listing.unlisted + len(listing.ids)
        if listing.unlisted:
            self.obstacle = f"about {self._count} messages are pending"
            return False
        if listing.unlisted_retries and not self._ignores_retries:
            self.obstacle = f"{listing.unlisted_retries} messages of this or other groups wait for a delayed retry"
            return False

        self._remaining = listing.ids if self._remaining is None else self._remaining & listing.ids
        self._count = len(self._remaining)
        self.obstacle = f"{self._count} messages are pending"
        return not self._remaining

    async def wait(self, stall_seconds: float, on_poll: Callable[[], None] = lambda: None) -> bool:
        """Return True when `check` succeeds, or False when the backlog has not shrunk for `stall_seconds`."""
        lowest = math.inf
        fell_at = time.monotonic()

        while not await self.check():
            if self._count < lowest:
                lowest = self._count
                fell_at = time.monotonic()
            if time.monotonic() - fell_at >= stall_seconds:
                return False

            on_poll()
            await asyncio.sleep(POLL_SECONDS)
        return True
