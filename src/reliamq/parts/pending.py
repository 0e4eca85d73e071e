"""Lets a backend list the ids of the messages that a group may still receive. This is not part of the public API.

Reconciliation reports a message as missing only if it is not in this list. Consumer lag cannot replace the list: a
retry or a replay appends an old message to the end of a log, so the age of the first pending record proves nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

__all__ = ["MAX_LISTED_BYTES", "MAX_LISTED_MESSAGES", "Listing", "ListsPending", "TopicGroup"]

MAX_LISTED_MESSAGES = 10_000
MAX_LISTED_BYTES = 64 * 2**20
"""A backlog with more messages or more bytes is only counted."""

TopicGroup = tuple[str, str]


@dataclass(slots=True)
class Listing:
    """The messages that one group has not finished.

    Attributes:
        ids: The ids of the messages that are pending, in flight or waiting for a retry.
        retrying_ids: Those of `ids` that have had a failed attempt.
        unlisted: About how many more messages are pending. It is 0 only if that is certain.
        unlisted_retries: An upper bound of the group's non-blocking retries in storage that all groups share, if their
            ids cannot be read.
    """

    ids: set[str] = field(default_factory=set)
    retrying_ids: set[str] = field(default_factory=set)
    unlisted: int = 0
    unlisted_retries: int = 0
    _records_read: int = 0
    _bytes_read: int = 0

    def add(self, message_id: str, *, is_retrying: bool = False) -> None:
        self.ids.add(message_id)
        if is_retrying:
            self.retrying_ids.add(message_id)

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


@runtime_checkable
class ListsPending(Protocol):
    """A `reliamq.spi.Backend` that can list the messages that its groups have not finished."""

    async def list_pending(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, Listing | str]:
        """Connect, and list the unfinished messages of each declared group. No topic is external.

        A listing covers every message that was confirmed before the call and is unfinished after it, even if it moves
        between a log and the storage for retries meanwhile. The call changes nothing on the broker (S4).

        Returns:
            For each declared group its listing, or the reason why the broker cannot provide a reliable one.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: The user lacks a permission, or the broker does not allow a name.
        """
        ...
