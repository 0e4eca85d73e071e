"""Limits how much a backend reads to list the pending messages of a group; see `reliamq.spi.ListsPending`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from reliamq.spi import PendingListing

__all__ = ["MAX_LISTED_BYTES", "MAX_LISTED_MESSAGES", "Listing", "NewListing", "TopicGroup"]

MAX_LISTED_MESSAGES = 10_000
MAX_LISTED_BYTES = 64 * 2**20
"""A backlog with more messages or more bytes is only counted, unless it is scanned."""

TopicGroup = tuple[str, str]


@dataclass(slots=True)
class Listing(PendingListing):
    """A listing that limits how much is read from the broker to fill it."""

    _records_read: int = 0
    _bytes_read: int = 0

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


NewListing = Callable[[], PendingListing]
