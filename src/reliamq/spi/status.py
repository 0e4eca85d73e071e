"""The optional contracts through which a backend reports consumer lag.

Without them, `reliamq status` and the metrics show only the outbox and the workers' own counters.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from reliamq.spi.durability import TopicSpec

__all__ = ["GroupStatus", "MemberStatus", "StatusReader", "TellsJoined", "TellsStatus"]


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One consumer of a group.

    Attributes:
        name: The name of the consumer.
        shares: The numbers of its assigned partitions. Empty if the broker has no partitions.
    """

    name: str
    shares: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The lag of one consumer group on one topic.

    Attributes:
        topic: The name of the topic.
        group: The name of the group.
        unfinished: The lag: the number of messages that are pending, in flight or waiting for a retry.
        oldest_seconds: How long the oldest of these messages has been on the broker. If the broker records no time, the
            age counts from the message's creation. A message in a non-blocking retry may be omitted until it is due.
            None if there is no message to measure, or if the age is unknown, in which case `estimates` names this
            field.
        retrying: How many of these messages are waiting for a retry that is not due yet.
        dead_letters: The number of the group's dead letters, or None if it is unknown.
        members: The current consumers of the group.
        estimates: The names of the fields whose values are approximate. An estimate of `unfinished` must become exact
            for a small backlog that no longer changes. If part of the backlog could not be read, this names both
            `unfinished` and `oldest_seconds`, and a lag of 0 then means unknown.
    """

    topic: str
    group: str
    unfinished: int
    oldest_seconds: float | None
    retrying: int
    dead_letters: int | None
    members: tuple[MemberStatus, ...]
    estimates: frozenset[str] = frozenset()


class StatusReader(Protocol):
    """Reads consumer lag from a broker. It may cache results to make later reads cheaper."""

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """Return the status of each declared group of these topics, in input order.

        This creates no topic, joins no group, and consumes none of a group's pending messages (S4). reliamq calls it
        every ten seconds, so its cost must not grow with the lag. After an error or a cancellation, reliamq opens a new
        reader.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            NotPermitted: The user lacks a permission.
        """
        ...


@runtime_checkable
class TellsStatus(Protocol):
    """A `reliamq.spi.Backend` that can report consumer lag."""

    def status(self) -> AbstractAsyncContextManager[StatusReader]:
        """Open a `StatusReader`. Entering the context may raise BrokerUnavailable and NotPermitted."""
        ...


@runtime_checkable
class TellsJoined(Protocol):
    """A `reliamq.spi.Subscription` that may be open without being a member of its group.

    For example, it may join some time after it was opened, or lose its membership later.
    """

    @property
    def joined(self) -> bool:
        """Whether this consumer is a member of its group, with or without partitions. Reading this does no I/O."""
        ...
