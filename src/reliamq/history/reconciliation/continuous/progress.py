"""What continuous reconciliation remembers between its rounds. Nothing here does I/O.

The checked time is divided into contiguous segments, which hold counts and no ids. So the state has a bounded size, and
a message that stays pending or missing makes later rounds check only its own segment again. Times are those of the
outbox's database.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import asdict, astuple, dataclass, field, replace
from itertools import pairwise
from typing import Any, Literal

from reliamq.history.reconciliation.continuous.affected import difference_of, maximum_of, sum_of
from reliamq.history.results import AffectedGroup
from reliamq.runtime.stored_json import decode_record

__all__ = ["ReconciliationProgress", "Segment", "SegmentState"]

SegmentState = Literal["missing", "open", "unknown", "verified"]

VERSION = 1
CANARIES_FIELD = "witnesses"
DIVERGED_PREFIX = "diverged/"
"""With a segment's start, names the stored entry for its `diverged`. Version 0.3 fails on a new field, but preserves
the entries of `debts` that it does not know."""
STORED_SEGMENT_FIELDS = 8
MAX_SEGMENTS = 200
"""Keeps the JSON well below 64 KB, the size of a text column on MySQL."""


@dataclass(frozen=True, slots=True)
class Segment:
    """The latest result for the messages that were sent at or after `start`, and before `end`.

    Attributes:
        start: The start of the range.
        end: The end of the range.
        size: The number of sent rows.
        missing: The number of missing messages in all groups.
        unknown: The number of messages in all groups whose state is unknown.
        open_since: When the oldest message was sent that is pending, missing or temporarily unknown, or None.
        repairs: How often its missing messages were republished.
        repair_after: The earliest time for the next repair.
        diverged: How many of the unknown messages are diverged.
        affected: The counts by group, as far as they are known. They never add up to more than the totals.
    """

    start: float
    end: float
    size: int = 0
    missing: int = 0
    unknown: int = 0
    open_since: float | None = None
    repairs: int = 0
    repair_after: float = 0.0
    diverged: int = 0
    affected: Sequence[AffectedGroup] = ()

    @property
    def is_open(self) -> bool:
        """Whether a later check can be expected to have another result."""
        return self.open_since is not None

    @property
    def state(self) -> SegmentState:
        """Whether it has missing messages, is otherwise open, has unknown messages that may stay so, or is verified."""
        if self.is_open:
            return "missing" if self.missing else "open"
        return "unknown" if self.unknown else "verified"

    def with_groups(self, affected: Sequence[AffectedGroup]) -> Segment:
        """Return the segment with these groups, and with totals that are at least their sums."""
        diverged = max(self.diverged, sum(group.diverged for group in affected))
        missing = max(self.missing, sum(group.missing for group in affected))
        unknown = max(self.unknown, diverged, sum(group.unknown for group in affected))
        return replace(self, affected=affected, missing=missing, unknown=unknown, diverged=diverged)

    def with_findings_of(self, old: Segment) -> Segment:
        """Return the segment with at least the missing and diverged messages of an earlier result."""
        kept = replace(self, missing=max(self.missing, old.missing), diverged=max(self.diverged, old.diverged))
        return kept.with_groups(maximum_of(old._findings(), self.affected))

    def withdrawn(self) -> Segment:
        """Return the segment with all messages unknown, in any group. Missing and diverged ones stay so."""
        if not self.size:
            return self

        unknown = max(self.unknown, self.size - self.missing)
        return replace(self, open_since=self.start, unknown=unknown, affected=self._findings())

    def _findings(self) -> Sequence[AffectedGroup]:
        return sum_of(replace(group, unknown=group.diverged) for group in self.affected)


@dataclass(slots=True)
class ReconciliationProgress:
    """The state of the continuous reconciliation of one outbox.

    Attributes:
        checked_until: Every message that was sent before this time has been checked at least once.
        segments: The results up to `checked_until`, oldest first.
        cursors: For each kind of repeated check, the start of the segment with which it continues.
        cycle_ends: For each kind of repeated check, the time at which it starts over with the oldest segment.
        debts: For each kind of repeated check, by how many rows it has exceeded its budget.
        canaries: The rows whose loss shows a restore of a database. See `RestoreDetector`.
        noticed_losses: For each database, the recorded loss that the results account for. See `NoticedLosses`.
        unavailable_since: See `Restarts`.
    """

    checked_until: float
    segments: list[Segment] = field(default_factory=list)
    cursors: dict[str, float] = field(default_factory=dict)
    cycle_ends: dict[str, float] = field(default_factory=dict)
    debts: dict[str, float] = field(default_factory=dict)
    canaries: dict[str, list[Any]] = field(default_factory=dict)
    noticed_losses: dict[str, float] = field(default_factory=dict)
    unavailable_since: dict[str, float] = field(default_factory=dict)

    @classmethod
    def from_json(cls, text: str) -> ReconciliationProgress | None:
        """Return a stored state, or None if another version of reliamq has written it in another format."""
        values = json.loads(text)
        if values.pop("version", None) != VERSION:
            return None

        values["canaries"] = values.pop(CANARIES_FIELD, {})
        values["segments"] = [Segment(*fields) for fields in values["segments"]]
        progress = decode_record(cls, values)
        for name in [name for name in progress.debts if name.startswith(DIVERGED_PREFIX)]:
            progress._add_diverged(float(name.removeprefix(DIVERGED_PREFIX)), int(progress.debts.pop(name)))
        return progress

    def _add_diverged(self, start: float, count: int) -> None:
        # Version 0.3 may have merged the segment since, and counted these messages as handled
        for index, segment in enumerate(self.segments):
            if segment.start <= start < segment.end:
                diverged = segment.diverged + count
                self.segments[index] = replace(segment, diverged=diverged, unknown=max(segment.unknown, diverged))

    def to_json(self) -> str:
        """Return the state for `from_json`, without the parts that the module `details` encodes."""
        segments = [astuple(replace(segment, affected=()))[:STORED_SEGMENT_FIELDS] for segment in self.segments]
        diverged = {f"{DIVERGED_PREFIX}{part.start}": part.diverged for part in self.segments if part.diverged}
        values = asdict(replace(self, segments=[], debts={**self.debts, **diverged}))
        values[CANARIES_FIELD] = values.pop("canaries")
        del values["noticed_losses"], values["unavailable_since"]
        return json.dumps({"version": VERSION, **values, "segments": segments})

    @property
    def verified_until(self) -> float:
        """The time before which no retained message is pending, missing or unknown."""
        for segment in self.segments:
            if segment.unknown:
                return segment.start
            if segment.open_since is not None:
                return segment.open_since
        return self.checked_until

    @property
    def missing(self) -> int:
        """The number of missing messages in all segments."""
        return sum(segment.missing for segment in self.segments)

    @property
    def unknown(self) -> int:
        """The number of messages in all segments whose state is unknown."""
        return sum(segment.unknown for segment in self.segments)

    @property
    def diverged(self) -> int:
        """How many of the unknown messages are diverged."""
        return sum(segment.diverged for segment in self.segments)

    @property
    def affected(self) -> Sequence[AffectedGroup]:
        """The counts by group in all segments, worst first."""
        return sum_of(group for segment in self.segments for group in segment.affected)

    def copy(self) -> ReconciliationProgress:
        """Return a state that can be changed independently."""
        return replace(deepcopy(replace(self, segments=[])), segments=list(self.segments))

    def append(self, segment: Segment) -> None:
        """Add the result for a range that starts at `checked_until`."""
        self.segments.append(segment)
        self.checked_until = segment.end

    def update(self, old: Segment, new: Segment) -> Segment | None:
        """Replace the result for the start of a segment. Return the rest of the old segment, if there is any."""
        index = self.segments.index(old)
        if new.end >= old.end:
            self.segments[index] = new
            return None

        rest = replace(
            old,
            start=new.end,
            size=max(0, old.size - new.size),
            missing=max(0, old.missing - new.missing),
            unknown=max(0, old.unknown - new.unknown),
            diverged=max(0, old.diverged - new.diverged),
            open_since=None if old.open_since is None else max(old.open_since, new.end),
        ).with_groups(difference_of(old.affected, new.affected))
        self.segments[index : index + 1] = [new, rest]
        return rest

    def expire(self, before: float) -> Sequence[Segment]:
        """Remove and return the segments that end before a time."""
        expired = [segment for segment in self.segments if segment.end <= before]
        del self.segments[: len(expired)]
        return expired

    def rewind(self, to: float) -> None:
        """Forget the results from a time on, so that those messages are checked like new ones."""
        forgotten = [segment for segment in self.segments if segment.end > to]
        del self.segments[len(self.segments) - len(forgotten) :]
        self.checked_until = min(to, forgotten[0].start if forgotten else self.checked_until)

    def compact(self) -> None:
        """Merge adjacent segments that have no rows, and then the smallest ones until few enough remain."""
        self._merge_adjacent(self._can_absorb)

        segments = self.segments
        while len(segments) > MAX_SEGMENTS:
            costs = [self._cost_of_merging(first, second) for first, second in pairwise(segments)]
            index = costs.index(min(costs))
            segments[index : index + 2] = [_merge(segments[index], segments[index + 1])]

    def merge_up_to(self, rows: int) -> None:
        """Merge adjacent segments that together have at most this many rows."""
        self._merge_adjacent(lambda first, second: first.size + second.size <= rows)

    def _merge_adjacent(self, may_merge: Callable[[Segment, Segment], bool]) -> None:
        merged: list[Segment] = []
        for segment in self.segments:
            if merged and may_merge(merged[-1], segment):
                merged[-1] = _merge(merged[-1], segment)
            else:
                merged.append(segment)
        self.segments = merged

    def _can_absorb(self, first: Segment, second: Segment) -> bool:
        is_at_cursor, is_mixed, _ = self._cost_of_merging(first, second)
        return not (is_at_cursor or is_mixed or first.size or second.size)

    def _cost_of_merging(self, first: Segment, second: Segment) -> tuple[bool, bool, int]:
        # A cursor inside a segment would skip its rest, and an open segment is checked again in full
        return second.start in self.cursors.values(), first.state != second.state, first.size + second.size


def _merge(first: Segment, second: Segment) -> Segment:
    return Segment(
        first.start,
        second.end,
        size=first.size + second.size,
        missing=first.missing + second.missing,
        unknown=first.unknown + second.unknown,
        diverged=first.diverged + second.diverged,
        affected=sum_of([*first.affected, *second.affected]),
        open_since=first.open_since if first.is_open else second.open_since,
        repairs=max(first.repairs, second.repairs),
        repair_after=max(first.repair_after, second.repair_after),
    )
