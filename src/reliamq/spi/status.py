"""Defines the optional contracts through which a backend reports how far behind its groups are.

If a backend lacks them, `reliamq status` and the metrics show only the outbox and the workers' own counts.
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
    """Describes one member of a group.  shares: the numbers of the member's shares; empty if the broker has none."""

    name: str
    shares: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """Describes how far behind one group is on one topic.

    unfinished: the number of messages that are waiting, are being handled, or are waiting for a retry.
    oldest_seconds: how long the oldest unfinished message has been on the broker.  If the broker records no time, the
        age counts from the message's creation.  A message that gave way may be left out until its retry is due.  The
        value is None if there is no message to measure.  It is also None if the age is unknown, and then `estimates`
        names this field.
    retrying: the number of unfinished messages that are waiting for a retry that is not due yet.
    dead_letters: the number of messages that the group gave up; None if this user may not count them.
    members: the workers that are in the group now.
    estimates: the names of the fields that the broker does not know exactly.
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
    """Asks a broker how far behind groups are.  It may remember answers, so that the next question costs less."""

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """Return the status of each group of these topics, in the order given.  Leave out undeclared groups.

        This creates no topic, joins no group, and receives none of the messages that wait for a group (S4).  reliamq
        asks every ten seconds, so the cost must not grow with the number of unfinished messages.
        Raises BrokerUnavailable, and NotPermitted if this user lacks a permission.  After an error or a cancellation,
        reliamq opens a new reader.
        """
        ...


@runtime_checkable
class TellsStatus(Protocol):
    """A `reliamq.spi.Backend` implements this if it can report how far behind its groups are."""

    def status(self) -> AbstractAsyncContextManager[StatusReader]:
        """Open a `StatusReader`.  Entering the context may raise BrokerUnavailable and NotPermitted."""
        ...


@runtime_checkable
class TellsJoined(Protocol):
    """A `reliamq.spi.Subscription` implements this if it may be open without being in its group.

    For example, the subscription may join some time after it was opened, or drop out later.
    """

    @property
    def joined(self) -> bool:
        """True while the broker counts this member in its group, with or without shares.  Reading this does no I/O."""
        ...
