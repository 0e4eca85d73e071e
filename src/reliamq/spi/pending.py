"""An optional capability: listing the ids of the messages that a consumer group may still receive.

Reconciliation reports a message as missing only if it is not in this list. Consumer lag cannot replace the list: a
retry or a replay appends an old message to the end of a log, so the age of the first pending record proves nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

__all__ = ["ListsPending", "PendingListing", "ScansPending"]


@dataclass(slots=True)
class PendingListing:
    """The messages that one group has not finished. The listing is complete only if both counts are 0.

    Attributes:
        ids: The ids of the messages that are not delivered yet, in flight or waiting for a retry.
        retrying_ids: Those of `ids` that have had a failed attempt.
        unlisted: About how many more messages are pending, for example in a backlog that is too long to read. It is 0
            only if that is certain.
        unlisted_retries: An upper bound of the group's non-blocking retries that are in neither `ids` nor `unlisted`.
            It may include the retries of other groups that use the same storage.
        deferred_ids: Those of `ids` that wait for a non-blocking retry, so that later messages do not wait for them.
        max_unlisted: A certain upper bound of the pending messages that are not in `ids`, retries included, or None.
            If more messages than this are unaccounted for, reconciliation reports the surplus as lost.
    """

    ids: set[str] = field(default_factory=set)
    retrying_ids: set[str] = field(default_factory=set)
    unlisted: int = 0
    unlisted_retries: int = 0
    deferred_ids: set[str] = field(default_factory=set)
    max_unlisted: int | None = None

    def add(self, message_id: str, *, is_retrying: bool = False) -> None:
        """List a pending message. `is_retrying` says whether it has had a failed attempt."""
        self.ids.add(message_id)
        if is_retrying:
            self.retrying_ids.add(message_id)

    def mark_deferred(self, message_id: str) -> None:
        """Record that a message, which was passed to `add`, waits for a non-blocking retry."""
        if message_id in self.ids:  # a subclass may not keep the ids
            self.deferred_ids.add(message_id)

    def count_read(self, records: int, size: int) -> None:
        """Report records that were read from the broker, and their size in bytes, to a subclass that has limits."""

    def may_read(self, remaining: int = 1) -> bool:
        """Return whether a scan may read this many more records. A subclass that refuses adds them to `unlisted`."""
        return True


@runtime_checkable
class ListsPending(Protocol):
    """A `reliamq.spi.Backend` that can list the messages that its groups have not finished."""

    async def list_pending(self, groups: Sequence[tuple[str, str]]) -> Mapping[tuple[str, str], PendingListing | str]:
        """Connect, and list the unfinished messages of each group.

        A listing names or counts every message that was confirmed before the call and is unfinished after it, even if
        it moves between a log and the storage for retries meanwhile. It may still include a message that was just
        finished. The call changes nothing on the broker (S4), so it can be cancelled at any time.

        Args:
            groups: Distinct (topic, group) pairs, which any application may have declared. No topic is external.

        Returns:
            For each declared group its listing, or the reason why the broker cannot provide a reliable one now. A group
                that is not declared is omitted.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: The user lacks a permission, or the broker does not allow a name.
        """
        ...


@runtime_checkable
class ScansPending(Protocol):
    """A backend with `ListsPending` that can also read a backlog of any length, in pages."""

    async def scan_pending(
        self, groups: Sequence[tuple[str, str]], new_listing: Callable[[], PendingListing]
    ) -> Mapping[tuple[str, str], PendingListing | str]:
        """Like `ListsPending.list_pending`, but the caller's listings store the ids and set the limits.

        A listing may keep its ids on disk, so fill it only with `add` and `mark_deferred`. Call `may_read` before each
        page, and stop if it returns False. Call `count_read` after each page.

        Args:
            groups: As for `list_pending`.
            new_listing: Creates the listing to fill and return for one group.
        """
        ...
