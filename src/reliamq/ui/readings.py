"""Reads all failed messages beside the requests, which show what has been read so far."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from math import inf

from reliamq.app import Reliamq
from reliamq.ui.background import Background, in_words
from reliamq.ui.failed_messages import Place, failed_messages_in
from reliamq.ui.filters import Failure, Filter, has_text

__all__ = ["Kind", "Reading", "Readings", "hour_of", "plain_topics"]

MOST_READINGS = 4
FRESH_SECONDS, FRESH_FACTOR, KEPT_SECONDS = 2.0, 10, 300.0
"""A reading is used again for ten times as long as it took, within these limits.  Then it is forgotten."""
QUICK_SECONDS, FIRST_SECONDS = 0.3, 1.5
"""How long a request waits for the end of a reading, and at most for its first failure."""


@dataclass(slots=True)
class Kind:
    """The failures with one topic, group, handler and error.  hours: how many there were in each hour since 1970."""

    first: Failure
    last: Failure
    failures: dict[str, Failure] = field(default_factory=dict)
    hours: Counter[int] = field(default_factory=Counter)

    def add(self, failure: Failure) -> None:
        self.failures[failure.ref] = failure
        self.hours[hour_of(failure.failed_at)] += 1
        self.first = failure if failure.failed_at < self.first.failed_at else self.first
        self.last = failure if failure.failed_at >= self.last.failed_at else self.last

    def remove(self, failure: Failure) -> None:
        del self.failures[failure.ref]
        self.hours[hour_of(failure.failed_at)] -= 1


class Reading:
    """The failures that one pass over a shelf has found.  read: how many it has seen.  trouble: why it broke off."""

    def __init__(self) -> None:
        self._kinds, self._by_ref = dict[str, Kind](), dict[str, Failure]()
        self.began_at, self.read, self.trouble, self.is_cut = datetime.now(UTC), 0, "", False
        self.has_some, self.has_ended, self.fresh_until = asyncio.Event(), asyncio.Event(), inf

    def add(self, failure: Failure) -> None:
        """Add a failure.  If its message has failed twice, only the later time counts."""
        if (other := self._by_ref.get(failure.ref)) is not None:
            if other.failed_at >= failure.failed_at:
                return
            self._kinds[other.kind].remove(other)
        self._by_ref[failure.ref] = failure
        if failure.kind not in self._kinds:
            self._kinds[failure.kind] = Kind(failure, failure)
        self._kinds[failure.kind].add(failure)
        self.has_some.set()

    def kinds(self, wanted: Filter) -> list[Kind]:
        return [kind for kind in self._kinds.values() if kind.failures and wanted.admits(kind.last)]

    def failures(self, wanted: Filter) -> Iterator[Failure]:
        return (failure for kind in self.kinds(wanted) for failure in kind.failures.values())

    def end(self, seconds: float) -> None:
        """Note the end of the pass.  seconds: how long it took."""
        fresh = FRESH_SECONDS if self.trouble else min(max(FRESH_SECONDS, FRESH_FACTOR * seconds), KEPT_SECONDS)
        self.fresh_until = time.monotonic() + fresh
        self.has_some.set()
        self.has_ended.set()


class Readings:
    """Keeps the latest few readings, one for each place and text that was searched for."""

    def __init__(self, app: Reliamq, background: Background) -> None:
        self._app, self._background = app, background
        self._latest: dict[tuple[Place, str], tuple[Reading, asyncio.Task[None]]] = {}

    async def so_far(self, wanted: Filter) -> Reading:
        """Return a reading soon, which may still grow."""
        reading, is_new = self._current(wanted)
        with suppress(TimeoutError):  # the page shows what there is, and looks again
            async with asyncio.timeout(FIRST_SECONDS if is_new else 0):
                await reading.has_some.wait()
                await asyncio.wait_for(reading.has_ended.wait(), QUICK_SECONDS)
        return reading

    async def whole(self, wanted: Filter) -> Reading:
        """Return a reading that has ended."""
        reading, _ = self._current(wanted)
        await reading.has_ended.wait()
        return reading

    def forget(self) -> None:
        """Read anew at the next request, because messages were replayed or dropped."""
        while self._latest:
            self._latest.popitem()[1][1].cancel()

    def _current(self, wanted: Filter) -> tuple[Reading, bool]:
        name = wanted.place, wanted.q.strip()
        if name in self._latest and time.monotonic() < self._latest[name][0].fresh_until:
            return self._latest[name][0], False
        if name in self._latest or len(self._latest) >= MOST_READINGS:
            self._latest.pop(name if name in self._latest else next(iter(self._latest)))[1].cancel()
        reading, began = Reading(), time.monotonic()
        task = self._background.start(self._read_and_keep(name, reading))
        task.add_done_callback(lambda _: _break_off(reading, began))  # also if it was cancelled before it began
        self._latest[name] = reading, task
        return reading, True

    async def _read_and_keep(self, name: tuple[Place, str], reading: Reading) -> None:
        began = time.monotonic()
        try:
            await self._read(*name, reading)
        except Exception as error:  # the page shows it
            reading.trouble = in_words(error)
        reading.end(time.monotonic() - began)
        await asyncio.sleep(reading.fresh_until - time.monotonic())
        del self._latest[name]

    async def _read(self, place: Place, text: str, reading: Reading) -> None:
        shelf, plain = failed_messages_in(place, self._app), plain_topics(self._app)
        async with aclosing(shelf.scan()) as pages:
            async for page in pages:
                reading.read += len(page)
                for failed in page:
                    if has_text(failed, text, plain):
                        reading.add(Failure.of(failed))
                await asyncio.sleep(0)  # requests are answered in between
        reading.is_cut = shelf.is_truncated


def _break_off(reading: Reading, began: float) -> None:
    if not reading.has_ended.is_set():
        reading.trouble = "the reading was broken off, because messages have changed meanwhile; try again"
        reading.end(time.monotonic() - began)


def plain_topics(app: Reliamq) -> set[str]:
    """Return the topics whose bodies all may see.  A topic of another application in the outbox may be sensitive."""
    return {name for name, topic in app.topics.items() if not topic.sensitive}


def hour_of(moment: datetime) -> int:
    return int(moment.timestamp() // 3600)
