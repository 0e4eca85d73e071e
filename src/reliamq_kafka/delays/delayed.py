"""The headers of a postponed record, and the choice of the partition where it waits next.  Nothing here awaits.

A delay is rounded up to whole seconds and cut into waits of 1, 2, 4, 8, … seconds, the longest first.  Each length has
a partition of its own.  All records there wait equally long, so the first is due first, and a long delay never holds up
a short one.  Records with equal delays take the same way and stay in order.  If a record is more than a minute late,
its remaining waits are shortened by that time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from reliamq.parts.attempts import NONE, Attempts
from reliamq_kafka.catalog.own_topics import PARTITIONS
from reliamq_kafka.wire.records import ATTRIBUTE, OURS, Headers, Record

__all__ = ["PARTITIONS", "Delayed", "attempts_of", "due_at", "first_wait", "may_return", "original", "returning"]

LATE_SECONDS = 60
TARGET, GROUP, LEFT = OURS + "target", OURS + "group", OURS + "left"
FAILURES, CRASHES = OURS + "failures", OURS + "crashes"
FACTS = frozenset((TARGET, GROUP, LEFT, FAILURES, CRASHES))
ONLY_GROUP = ATTRIBUTE + "onlygroup"


@dataclass(frozen=True, slots=True)
class Delayed:
    """What the headers of a postponed record say: where it goes back to, the attempts at it, and how long it waits."""

    topic: str  # the one to which it goes back
    group: str  # the only one that gets it there
    failures: int  # how many attempts failed
    crashes: int  # how many attempts ended in a crash
    left: int  # how many whole seconds it must still wait; the headers of a stored record do not count its present wait

    def into(self, partitions: int) -> tuple[int, Delayed]:
        """Return the number of the partition in which the record waits next, and what its headers say there."""
        number = min(max(1, self.left).bit_length(), partitions, PARTITIONS) - 1
        return number, replace(self, left=max(0, self.left - (1 << number)))

    def late(self, seconds: float) -> Delayed:
        """Shorten what is left to wait, if the last wait took `seconds` too long and that is a minute or more."""
        # Less than a minute is ignored, so that the record does not overtake others with an equal delay
        return self if seconds < LATE_SECONDS else replace(self, left=max(0, self.left - int(seconds)))

    def headers(self) -> Headers:
        """Return the headers that reliamq adds to the record while it waits."""
        texts = {TARGET: self.topic, LEFT: str(self.left), **_texts(self.group, self.failures, self.crashes)}
        return [(name, text.encode()) for name, text in texts.items()]

    @classmethod
    def read(cls, headers: Sequence[tuple[str, bytes]]) -> Delayed:
        """Read the headers of a postponed record.  Raises KeyError, ValueError if reliamq did not postpone it."""
        facts = _facts(headers)
        return cls(facts[TARGET], facts[GROUP], int(facts[FAILURES]), int(facts[CRASHES]), int(facts[LEFT]))


def first_wait(topic: str, group: str, attempts: Attempts, delay: timedelta) -> Delayed:
    """Return what to note of a record that is postponed for `delay`.  `Delayed.into` begins its first wait."""
    seconds = -(-delay // timedelta(seconds=1))  # rounded up
    return Delayed(topic, group, attempts.failures, attempts.crashes, max(1, seconds))


def due_at(partition: int, timestamp: int) -> float:
    """Return the Unix time at which a wait in this partition ends.  timestamp: when it began, in milliseconds."""
    return timestamp / 1000 + (1 << partition)


def original(headers: Sequence[tuple[str, bytes]]) -> Headers:
    """Return a record's headers without those that reliamq added when it postponed the record."""
    return [(name, data) for name, data in headers if name not in FACTS]


def returning(headers: Sequence[tuple[str, bytes]], delayed: Delayed) -> Headers:
    """Return the headers with which a record goes back to its topic after its last wait.

    They are its own headers, and those that name the only group that gets it and count the attempts at it.
    """
    address = ONLY_GROUP, delayed.group.encode()
    own = original(headers)
    if address not in own:
        own = [*((name, data) for name, data in own if name != ONLY_GROUP), address]
    texts = _texts(delayed.group, delayed.failures, delayed.crashes)
    return own + [(name, text.encode()) for name, text in texts.items()]  # at the end, where may_return looks


def group_of(headers: Sequence[tuple[str, bytes]]) -> str | None:
    """Return the group for which a record came back from a wait; None if the record did not wait."""
    return next((data.decode(errors="replace") for name, data in headers if name == GROUP and data is not None), None)


def may_return(record: Record) -> bool:
    """Return whether a record may have come back from a wait."""
    # Every record pays for this, so only the last header is read
    return bool(record.headers) and record.headers[-1][0].startswith(OURS)


def attempts_of(headers: Sequence[tuple[str, bytes]], group: str) -> Attempts:
    """Return a group's attempts at a record that came back from a wait; none for other records (C4)."""
    if group_of(headers) != group:
        return NONE
    try:
        facts = _facts(headers)
        return Attempts(failures=int(facts[FAILURES]), crashes=int(facts[CRASHES]))
    except (KeyError, ValueError):  # another program uses a header of that name
        return NONE


def _texts(group: str, failures: int, crashes: int) -> dict[str, str]:
    return {GROUP: group, FAILURES: str(failures), CRASHES: str(crashes)}


def _facts(headers: Sequence[tuple[str, bytes]]) -> dict[str, str]:
    return {name: data.decode() for name, data in headers if name in FACTS and data is not None}
