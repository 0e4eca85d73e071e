"""The headers of a delayed record, and the choice of its next delay tier.

A delay is rounded up to whole seconds and split into waits of 1, 2, 4, 8, … seconds, longest first. Each length is a
tier with its own partition. All records in a tier wait equally long, so the first one is due first, and a long delay
never blocks a short one. Records with equal delays pass through the same tiers and stay in order. If a record is more
than a minute late, its remaining delay is reduced by that time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from reliamq.parts.attempts import NONE, Attempts
from reliamq_kafka.catalog.deletions import Deletions
from reliamq_kafka.catalog.internal_topics import DELAY_TIERS, DELAYS_TOPIC
from reliamq_kafka.wire.records import ATTRIBUTE_PREFIX, INTERNAL_PREFIX, Headers, Record

__all__ = [
    "DELAY_TIERS",
    "DelayState",
    "attempts_of",
    "due_at",
    "group_of",
    "initial_state",
    "may_have_returned",
    "original_headers",
    "return_headers",
]

LATE_SECONDS = 60
TARGET = INTERNAL_PREFIX + "target"
GROUP = INTERNAL_PREFIX + "group"
LEFT = INTERNAL_PREFIX + "left"
FAILURES = INTERNAL_PREFIX + "failures"
CRASHES = INTERNAL_PREFIX + "crashes"
DELAY_HEADERS = frozenset((TARGET, GROUP, LEFT, FAILURES, CRASHES))
ONLY_GROUP = ATTRIBUTE_PREFIX + "onlygroup"


@dataclass(frozen=True, slots=True)
class DelayState:
    """The state in the headers of a delayed record.

    Attributes:
        topic: The topic to which the record returns.
        group: The only group that receives it there.
        failures: The number of failed attempts.
        crashes: The number of attempts that ended in a crash.
        left: The remaining delay in whole seconds. In a stored record, this excludes the wait in its current tier.
    """

    topic: str
    group: str
    failures: int
    crashes: int
    left: int

    def into(self, partitions: int) -> tuple[int, DelayState]:
        """Return the partition of the record's next tier, and its state there."""
        number = min(max(1, self.left).bit_length(), partitions, DELAY_TIERS) - 1
        return number, replace(self, left=max(0, self.left - (1 << number)))

    def late(self, seconds: float) -> DelayState:
        """Reduce the remaining delay if the last wait overran by `seconds`, and that is a minute or more."""
        # Shorter overruns are ignored, so that the record does not overtake others with an equal delay.
        return self if seconds < LATE_SECONDS else replace(self, left=max(0, self.left - int(seconds)))

    def is_discarded(self, deletions: Deletions, partition: int, offset: int, timestamp: int | None) -> bool:
        """Return whether the record with this state, at this position in the delay topic, is a deleted group's."""
        deleted = deletions.get((self.topic, self.group))
        return deleted is not None and deleted.owns(DELAYS_TOPIC, partition, offset, timestamp)

    def headers(self) -> Headers:
        """Return the headers that reliamq adds to the record while it waits."""
        texts = {TARGET: self.topic, LEFT: str(self.left), **_attempt_headers(self.group, self.failures, self.crashes)}
        return [(name, text.encode()) for name, text in texts.items()]

    @classmethod
    def read(cls, headers: Sequence[tuple[str, bytes]]) -> DelayState:
        """Parse a delayed record's headers. Raises `KeyError` or `ValueError` if reliamq did not write them."""
        values = _decode(headers)
        return cls(values[TARGET], values[GROUP], int(values[FAILURES]), int(values[CRASHES]), int(values[LEFT]))


def initial_state(topic: str, group: str, attempts: Attempts, delay: timedelta) -> DelayState:
    """Return the state of a record that is newly delayed, before `DelayState.into` chooses its first tier."""
    seconds = -(-delay // timedelta(seconds=1))  # rounded up
    return DelayState(topic, group, attempts.failures, attempts.crashes, max(1, seconds))


def due_at(partition: int, timestamp: int) -> float:
    """Return the Unix time at which a wait in this partition ends, if it began at `timestamp` in milliseconds."""
    return timestamp / 1000 + (1 << partition)


def original_headers(headers: Sequence[tuple[str, bytes]]) -> Headers:
    """Return a record's headers without the delay headers."""
    return [(name, data) for name, data in headers if name not in DELAY_HEADERS]


def return_headers(headers: Sequence[tuple[str, bytes]], delayed: DelayState) -> Headers:
    """Return the headers with which a record returns to its source topic.

    These are its original headers, plus its target group and its attempt counts.
    """
    address = ONLY_GROUP, delayed.group.encode()
    result = original_headers(headers)
    if address not in result:
        result = [*((name, data) for name, data in result if name != ONLY_GROUP), address]

    texts = _attempt_headers(delayed.group, delayed.failures, delayed.crashes)
    return result + [(name, text.encode()) for name, text in texts.items()]  # last, where `may_have_returned` checks


def group_of(headers: Sequence[tuple[str, bytes]]) -> str | None:
    """Return the group for which a record returned from the delay topic, or None if it was never delayed."""
    return next((data.decode(errors="replace") for name, data in headers if name == GROUP and data is not None), None)


def may_have_returned(record: Record) -> bool:
    """Return whether a record may have returned from the delay topic."""
    # This runs for every record, so it checks only the last header.
    return bool(record.headers) and record.headers[-1][0].startswith(INTERNAL_PREFIX)


def attempts_of(headers: Sequence[tuple[str, bytes]], group: str) -> Attempts:
    """Return a group's attempts from the headers of a returned record (C4). Other records have none."""
    if group_of(headers) != group:
        return NONE
    try:
        values = _decode(headers)
        return Attempts(failures=int(values[FAILURES]), crashes=int(values[CRASHES]))
    except KeyError, ValueError:  # an external producer uses a header with the same name
        return NONE


def _attempt_headers(group: str, failures: int, crashes: int) -> dict[str, str]:
    return {GROUP: group, FAILURES: str(failures), CRASHES: str(crashes)}


def _decode(headers: Sequence[tuple[str, bytes]]) -> dict[str, str]:
    return {name: data.decode() for name, data in headers if name in DELAY_HEADERS and data is not None}
