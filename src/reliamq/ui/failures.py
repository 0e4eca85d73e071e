"""The pages that list failures: in groups by error and handler, and one by one."""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from datetime import UTC, datetime

from pydantic import Field

from reliamq.ui.filters import Failure, Filter
from reliamq.ui.readings import Kind, Reading, hour_of

__all__ = ["FailureGroups", "FailureList", "Paged", "groups_in", "list_in"]

MOST_GROUPS, PAGE_SIZE, HOURS = 200, 50, 24


class Paged(Filter):
    page: int = Field(default=1, ge=1, le=100_000)


@dataclass(frozen=True, slots=True)
class Progress:
    """How far the reading is.  Ask again until it is complete.  trouble: why it broke off, or empty.

    is_cut: whether an outbox may have more parked rows than the first 10,000, which were read.
    away: those of several brokers that do not answer, so that their dead letters may be missing.
    """

    began_at: datetime
    read: int
    is_complete: bool
    trouble: str
    is_cut: bool
    away: list[str]

    @classmethod
    def of(cls, reading: Reading, away: list[str]) -> Progress:
        is_complete = reading.has_ended.is_set() and not reading.trouble
        return cls(reading.began_at, reading.read, is_complete, reading.trouble, reading.is_cut, away)


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """The failures of one kind.  latest: an example.  trend: how many failed in each of the last 24 hours."""

    kind: str
    count: int
    first_at: datetime
    latest: Failure
    trend: list[int]

    @classmethod
    def of(cls, kind: Kind) -> FailureGroup:
        now = hour_of(datetime.now(UTC))
        trend = [kind.hours[hour] for hour in range(now - HOURS + 1, now + 1)]
        return cls(kind.last.kind, len(kind.failures), kind.first.failed_at, kind.last, trend)


@dataclass(frozen=True, slots=True)
class FailureGroups:
    """The 200 largest groups of failures.  count, kinds: how many messages and groups there are in all."""

    count: int
    kinds: int
    groups: list[FailureGroup]
    reading: Progress


@dataclass(frozen=True, slots=True)
class FailureList:
    """Fifty failures, the latest first.  count: how many match in all."""

    count: int
    page: int
    pages: int
    failures: list[Failure]
    reading: Progress


def groups_in(reading: Reading, wanted: Filter, away: list[str]) -> FailureGroups:
    kinds = reading.kinds(wanted)
    largest = heapq.nlargest(MOST_GROUPS, kinds, key=lambda kind: len(kind.failures))
    count = sum(len(kind.failures) for kind in kinds)
    return FailureGroups(count, len(kinds), [FailureGroup.of(kind) for kind in largest], Progress.of(reading, away))


def list_in(reading: Reading, wanted: Paged, away: list[str]) -> FailureList:
    every = sorted(reading.failures(wanted), key=lambda failure: failure.failed_at, reverse=True)
    pages = max(1, -(-len(every) // PAGE_SIZE))
    page = min(wanted.page, pages)
    return FailureList(len(every), page, pages, every[(page - 1) * PAGE_SIZE :][:PAGE_SIZE], Progress.of(reading, away))
