"""Optional capabilities: listing and deleting consumer groups, whichever service declared them (S7).

For an external topic, use the backend that `reliamq.spi.JoinsForeign.with_foreign` returns. The consumers of other
systems are neither listed nor deleted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

__all__ = ["DeletesGroups", "GroupListing", "ListsGroups"]


@dataclass(frozen=True, slots=True)
class GroupListing:
    """The consumer groups of one topic.

    Attributes:
        names: The names with which the groups were declared.
        incomplete_reason: Why the topic may have further groups, and how to make them visible. It is None only if the
            listing is certainly complete.
    """

    names: frozenset[str] = frozenset()
    incomplete_reason: str | None = None


@runtime_checkable
class ListsGroups(Protocol):
    """A `reliamq.spi.Backend` that can list the consumer groups of a topic."""

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        """Connect, and list the groups that any application has declared, also those that never had a consumer.

        The call changes nothing on the broker (S4).

        Returns:
            A listing for each topic. A topic that does not exist has no groups.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: The user lacks a permission, or the broker does not allow a name.
        """
        ...


@runtime_checkable
class DeletesGroups(Protocol):
    """A `reliamq.spi.Backend` that can delete a consumer group."""

    async def delete_group(self, topic: str, group: str) -> None:
        """Connect, and delete a group of one topic with its pending messages, its retries and its checkpoint.

        On return, the broker retains no message for the group's sake, and declaring the name again creates a new group.
        Its dead letters stay. So do the topic's other groups, and groups of the same name on other topics. Deleting a
        group that does not exist has no effect. A group of an external topic is deleted from its return topic too.
        Delayed retries that the broker cannot remove, as on RabbitMQ, become dead letters when they are due.

        Other processes keep running, and do not declare the group again as they would after a data loss. Until their
        caches expire, publishers may confirm messages that only this group would have received.

        A consumer is live while it requests or holds messages, and after a crash until its session expires. One that is
        paused or disconnected may go unnoticed. When it resumes, it fails or declares its group again.

        After `BrokerUnavailable` or a cancellation, the group may be partly deleted. Another call deletes the rest.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            NotPermitted: The user lacks a permission.
            NotSupported: The group belongs to an external system. Nothing was deleted.
            ConfigurationError: The group has a live consumer. Nothing was deleted.
        """
        ...
