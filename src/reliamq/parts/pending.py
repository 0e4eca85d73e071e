"""Limits how much a backend reads to list the pending messages of a group; see `reliamq.spi.ListsPending`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from reliamq.spi import PendingListing

__all__ = ["MAX_LISTED_BYTES", "MAX_LISTED_MESSAGES", "Listing", "NewListing", "ScansPending", "TopicGroup"]

MAX_LISTED_MESSAGES = 10_000
MAX_LISTED_BYTES = 64 * 2**20
"""A backlog with more messages or more bytes is only counted, unless it is scanned."""

TopicGroup = tuple[str, str]


@dataclass(slots=True)
class Listing(PendingListing):
    """A listing that tracks how much was read from the broker to fill it.

    Attributes:
        max_unlisted: A certain upper bound of the pending messages that are not in `ids`, retries included, or None.
    """

    max_unlisted: int | None = None
    _records_read: int = 0
    _bytes_read: int = 0

    def add(self, message_id: str, *, is_retrying: bool = False) -> None:
        self.ids.add(message_id)
        if is_retrying:
            self.retrying_ids.add(message_id)

    def mark_deferred(self, message_id: str) -> None:
        """Record that a message, which was passed to `add`, waits for a non-blocking retry."""
        if message_id in self.ids:  # a subclass may not keep the ids
            self.deferred_ids.add(message_id)

    def count_read(self, records: int, size: int) -> None:
        """Count records that were read from the broker, and their size in bytes, against the limits."""
        self._records_read += records
        self._bytes_read += size

    def may_read(self, remaining: int = 1) -> bool:
        """Return whether the limits allow reading this many more records. If not, count them as unlisted."""
        if self._records_read + remaining <= MAX_LISTED_MESSAGES and self._bytes_read < MAX_LISTED_BYTES:
            return True

        self.unlisted += remaining
        return False


NewListing = Callable[[], Listing]


@runtime_checkable
class ScansPending(Protocol):
    """A backend that can read a backlog of any length in pages."""

    async def scan_pending(self, groups: Sequence[TopicGroup], new_listing: NewListing) -> Mapping[TopicGroup, Listing]:
        """Like `reliamq.spi.ListsPending.list_pending`, but the caller's listings store the ids and set the limits."""
        ...
