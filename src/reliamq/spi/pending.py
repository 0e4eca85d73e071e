"""An optional capability: listing the ids of the messages that a consumer group may still receive.

Reconciliation reports a message as missing only if it is not in this list. Consumer lag cannot replace the list: a
retry or a replay appends an old message to the end of a log, so the age of the first pending record proves nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

__all__ = ["ListsPending", "PendingListing"]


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
    """

    ids: set[str] = field(default_factory=set)
    retrying_ids: set[str] = field(default_factory=set)
    unlisted: int = 0
    unlisted_retries: int = 0
    deferred_ids: set[str] = field(default_factory=set)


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
