"""The views that list failed messages: grouped by error and handler, or individually."""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from datetime import UTC, datetime

from pydantic import Field

from reliamq.ui.filters import Failure, Filter
from reliamq.ui.params import paginate
from reliamq.ui.scans import FailureTally, Scan, epoch_hour

__all__ = ["FailureGroups", "FailureList", "PagedFilter", "group_failures", "list_failures"]

MAX_GROUPS = 200
PAGE_SIZE = 50
TREND_HOURS = 24


class PagedFilter(Filter):
    page: int = Field(default=1, ge=1, le=100_000)


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of the scan behind a list. Repeat the request until the scan is complete.

    Attributes:
        read: The number of messages scanned so far.
        trouble: The error that aborted the scan, or an empty string.
        is_cut: Whether an outbox may have more parked rows than the 10,000 that were read.
        away: With several brokers, the unavailable ones. Their dead letters may be missing.
    """

    began_at: datetime
    read: int
    is_complete: bool
    trouble: str
    is_cut: bool
    away: list[str]

    @classmethod
    def of(cls, scan: Scan, unavailable: list[str]) -> Progress:
        is_complete = scan.finished.is_set() and not scan.error
        return cls(scan.started_at, scan.scanned, is_complete, scan.error, scan.is_truncated, unavailable)


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """The failures with the same topic, group, handler and error.

    Attributes:
        latest: The most recent failure, as an example.
        trend: The number of failures in each of the last 24 hours.
    """

    kind: str
    count: int
    first_at: datetime
    latest: Failure
    trend: list[int]

    @classmethod
    def of(cls, bucket: FailureTally) -> FailureGroup:
        now = epoch_hour(datetime.now(UTC))
        trend = [bucket.per_hour[hour] for hour in range(now - TREND_HOURS + 1, now + 1)]
        return cls(bucket.last.kind, len(bucket.failures), bucket.first.failed_at, bucket.last, trend)


@dataclass(frozen=True, slots=True)
class FailureGroups:
    """The 200 largest groups of failures.

    Attributes:
        count: The total number of matching messages.
        kinds: The total number of matching groups.
    """

    count: int
    kinds: int
    groups: list[FailureGroup]
    reading: Progress


@dataclass(frozen=True, slots=True)
class FailureList:
    """A page of up to 50 failures, newest first.

    Attributes:
        count: The total number of matching messages.
    """

    count: int
    page: int
    pages: int
    failures: list[Failure]
    reading: Progress


def group_failures(scan: Scan, params: Filter, unavailable: list[str]) -> FailureGroups:
    buckets = scan.buckets(params)
    largest = heapq.nlargest(MAX_GROUPS, buckets, key=lambda bucket: len(bucket.failures))
    return FailureGroups(
        count=sum(len(bucket.failures) for bucket in buckets),
        kinds=len(buckets),
        groups=[FailureGroup.of(bucket) for bucket in largest],
        reading=Progress.of(scan, unavailable),
    )


def list_failures(scan: Scan, params: PagedFilter, unavailable: list[str]) -> FailureList:
    failures = sorted(scan.failures(params), key=lambda failure: failure.failed_at, reverse=True)
    shown, page, pages = paginate(failures, params.page, PAGE_SIZE)
    return FailureList(len(failures), page, pages, shown, Progress.of(scan, unavailable))
