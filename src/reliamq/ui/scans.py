"""Scans all failed messages in the background and caches the result. Requests can show a scan that is still running."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime

from reliamq.app import Reliamq
from reliamq.ui.background import BackgroundTasks, describe_cause
from reliamq.ui.failed_messages import Place, failed_messages_in
from reliamq.ui.filters import Failure, Filter, contains_text, non_sensitive_topics

__all__ = ["FailureTally", "Scan", "ScanCache", "epoch_hour"]

CacheKey = tuple[Place, str]
"""The place that is scanned, and the search text."""

MAX_CACHED_SCANS = 4
TTL_FACTOR = 10
"""A scan is cached for this many times its duration, within the next two bounds."""
MIN_TTL_SECONDS = 2.0
MAX_TTL_SECONDS = 300.0
FIRST_RESULT_WAIT_SECONDS = 1.5
"""How long the request that starts a scan waits for it at most."""
COMPLETION_WAIT_SECONDS = 0.3
"""How long that request waits for the end of the scan after the first result."""


@dataclass(slots=True)
class FailureTally:
    """The failures with the same topic, group, handler and error.

    Attributes:
        failures: The failures by their refs.
        per_hour: The number of failures in each `epoch_hour`.
    """

    first: Failure
    last: Failure
    failures: dict[str, Failure] = field(default_factory=dict)
    per_hour: Counter[int] = field(default_factory=Counter)

    def add(self, failure: Failure) -> None:
        self.failures[failure.ref] = failure
        self.per_hour[epoch_hour(failure.failed_at)] += 1
        if failure.failed_at < self.first.failed_at:
            self.first = failure
        if failure.failed_at >= self.last.failed_at:
            self.last = failure

    def remove(self, failure: Failure) -> None:
        del self.failures[failure.ref]
        self.per_hour[epoch_hour(failure.failed_at)] -= 1


class Scan:
    """The result of one pass over the dead letters or the parked rows, which grows while the pass runs.

    Attributes:
        scanned: The number of messages read so far, whether or not they match.
        error: The error that aborted the scan, or an empty string.
        is_truncated: Whether the scan stopped at a limit.
        has_results: Set at the first match, or at the end of the scan.
    """

    def __init__(self) -> None:
        self.started_at = datetime.now(UTC)
        self.scanned = 0
        self.error = ""
        self.is_truncated = False
        self.has_results = asyncio.Event()
        self.finished = asyncio.Event()
        self._buckets: dict[str, FailureTally] = {}
        self._by_ref: dict[str, Failure] = {}

    def add(self, failure: Failure) -> None:
        """Add a failure. If a message failed twice, only its later failure is kept."""
        previous = self._by_ref.get(failure.ref)
        if previous is not None:
            if previous.failed_at >= failure.failed_at:
                return
            self._buckets[previous.kind].remove(previous)

        self._by_ref[failure.ref] = failure
        if failure.kind not in self._buckets:
            self._buckets[failure.kind] = FailureTally(failure, failure)
        self._buckets[failure.kind].add(failure)
        self.has_results.set()

    def buckets(self, params: Filter) -> list[FailureTally]:
        return [bucket for bucket in self._buckets.values() if bucket.failures and params.matches(bucket.last)]

    def failures(self, params: Filter) -> Iterator[Failure]:
        return (failure for bucket in self.buckets(params) for failure in bucket.failures.values())

    def finish(self) -> None:
        self.has_results.set()
        self.finished.set()


class ScanCache:
    """Caches the most recent scans, one for each place and search text."""

    def __init__(self, app: Reliamq, background: BackgroundTasks) -> None:
        self._app = app
        self._background = background
        self._entries: dict[CacheKey, tuple[Scan, asyncio.Task[None]]] = {}

    async def get_partial(self, params: Filter) -> Scan:
        """Return a scan without a long wait. It may still be running."""
        scan, is_new = self._get_or_start(params)
        with suppress(TimeoutError):  # the page shows the partial result, and refreshes itself
            async with asyncio.timeout(FIRST_RESULT_WAIT_SECONDS if is_new else 0):
                await scan.has_results.wait()
                await asyncio.wait_for(scan.finished.wait(), COMPLETION_WAIT_SECONDS)
        return scan

    async def get_complete(self, params: Filter) -> Scan:
        """Return a finished scan."""
        scan, _ = self._get_or_start(params)
        await scan.finished.wait()
        return scan

    def clear(self) -> None:
        """Discard all scans, and cancel those that are running."""
        for key in list(self._entries):
            self._evict(key)

    def _evict(self, key: CacheKey) -> None:
        _, task = self._entries.pop(key)
        task.cancel()

    def _get_or_start(self, params: Filter) -> tuple[Scan, bool]:
        """Return the scan for a filter, and whether this call started it."""
        key = (params.place, params.q.strip())
        if key in self._entries:
            cached, _ = self._entries[key]
            return cached, False

        if len(self._entries) >= MAX_CACHED_SCANS:
            self._evict(next(iter(self._entries)))  # the oldest

        scan = Scan()
        task = self._background.start(self._run_until_expiry(key, scan))
        task.add_done_callback(lambda _: self._discard(key, scan))  # even if the task never started
        self._entries[key] = (scan, task)
        return scan, True

    async def _run_until_expiry(self, key: CacheKey, scan: Scan) -> None:
        started_at = time.monotonic()
        try:
            await self._fill(scan, *key)
        except Exception as error:  # shown on the page
            scan.error = describe_cause(error)
        scan.finish()

        ttl = min(max(MIN_TTL_SECONDS, TTL_FACTOR * (time.monotonic() - started_at)), MAX_TTL_SECONDS)
        await asyncio.sleep(MIN_TTL_SECONDS if scan.error else ttl)

    def _discard(self, key: CacheKey, scan: Scan) -> None:
        """Remove a scan from the cache when its task has ended, whether it has expired or was cancelled."""
        if key in self._entries and self._entries[key][0] is scan:
            del self._entries[key]

        if not scan.finished.is_set():
            scan.error = "the scan was aborted, because messages changed while it ran; try again"
            scan.finish()

    async def _fill(self, scan: Scan, place: Place, text: str) -> None:
        source = failed_messages_in(place, self._app)
        searchable_topics = non_sensitive_topics(self._app)

        async with aclosing(source.scan()) as pages:
            async for page in pages:
                scan.scanned += len(page)
                for failed in page:
                    if contains_text(failed, text, searchable_topics):
                        scan.add(Failure.of(failed))
                await asyncio.sleep(0)  # let requests run between pages

        scan.is_truncated = source.is_truncated


def epoch_hour(timestamp: datetime) -> int:
    """Return the number of whole hours since 1970."""
    return int(timestamp.timestamp() // 3600)
