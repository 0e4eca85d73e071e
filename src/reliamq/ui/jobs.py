"""Replays, requeues and drops failed messages beside the requests, so that a job goes on when its page is closed.

A job has no state that a crash could lose: a message leaves its shelf only when its part of the job is done (C5).
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import uuid
from collections.abc import Callable, Collection, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Literal, Self

from pydantic import AwareDatetime, Field, model_validator
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.spi import ReliamqError
from reliamq.ui.background import Background, in_words
from reliamq.ui.failed_messages import FailedMessage, failed_messages_in
from reliamq.ui.filters import Failure, Filter, has_text
from reliamq.ui.readings import Reading, plain_topics
from reliamq.ui.text import as_json

__all__ = ["Count", "Job", "Jobs", "Order", "count_in"]

logger = logging.getLogger("reliamq.ui")
Action = Literal["replay", "requeue", "drop"]
State = Literal["waiting", "finding", "running", "cancelling", "done", "cancelled", "failed"]
KEPT_JOBS, MOST_OPEN = 50, 10
ROUND_BYTES, OVERHEAD_BYTES = 256 * 2**20, 1000
"""A job has messages of about this size in memory, and then reads the shelf again for the next ones."""


class Order(Filter):
    """Says what to do with which messages.  Without `until` they are only counted."""

    action: Action = Field(description="replay is for dead letters, and requeue for parked rows.")
    scope: Literal["all", "only"] = Field(description="All that match, or of these only those in 'only'.")
    only: list[str] = Field(default=[], max_length=1000, description="The refs of single failures.")
    until: AwareDatetime | None = Field(default=None, description="From the count.  Later failures are left alone.")
    count: int | None = Field(default=None, ge=0, description="From the count.  If more match, the job does nothing.")

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if self.action not in ("drop", again := "replay" if self.place == "dead-letters" else "requeue"):
            raise ValueError(f"action must be '{again}' or 'drop' for place '{self.place}'")
        if (self.scope == "only") != bool(self.only):
            raise ValueError("no message is selected" if self.scope == "only" else "scope must be 'only' with 'only'")
        return self

    def covers(self, failure: Failure) -> bool:
        is_in_time = self.until is None or failure.failed_at <= self.until
        return self.admits(failure) and is_in_time and (self.scope == "all" or failure.ref in self.only)


@dataclass(frozen=True, slots=True)
class Count:
    """How many messages an order would change.  To start it, send it again with this `count` and `until`."""

    count: int
    until: datetime | None
    examples: list[Failure]


def count_in(reading: Reading, order: Order) -> Count:
    """Count what an order covers.  Raises HTTPException if the reading broke off, so that the number is unknown."""
    if reading.trouble:
        raise HTTPException(503, f"The messages cannot be counted, so nothing was done: {reading.trouble}")
    covered = [one for one in reading.failures(order) if order.covers(one)]
    if order.scope == "all":  # of what has failed since the reading began, it has seen only a part
        covered = [one for one in covered if one.failed_at <= reading.began_at]
    latest = heapq.nlargest(5, covered, key=lambda one: one.failed_at)
    return Count(len(covered), latest[0].failed_at if latest else None, latest)


@dataclass(slots=True)
class Job:
    """An order that is carried out.  total: how many messages were found for it so far.  trouble: why it failed."""

    action: Action
    place: str
    by: str
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    began_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    state: State = "waiting"
    done: int = 0
    total: int = 0
    trouble: str = ""


class Jobs:
    """Runs jobs one after another.  changed: is called at the end of each."""

    def __init__(self, app: Reliamq, background: Background, changed: Callable[[], None]) -> None:
        self._app, self._background, self._changed, self._turn = app, background, changed, asyncio.Lock()
        self._jobs, self._tasks = dict[str, Job](), dict[str, asyncio.Task[None]]()

    def __iter__(self) -> Iterator[Job]:
        return reversed(self._jobs.values())

    def named(self, id: str) -> Job:
        if id not in self._jobs:
            raise HTTPException(404, "This process knows no such job.  It forgets its jobs when it ends.")
        return self._jobs[id]

    def start(self, order: Order, by: str) -> Job:
        if len(self._tasks) >= MOST_OPEN:
            raise HTTPException(429, f"{MOST_OPEN} jobs are open, so nothing was done; wait for them, or cancel some.")
        job = Job(order.action, order.place, by)
        what = as_json(order.model_dump(exclude_defaults=True, exclude={"action"}))
        logger.warning("%s has started job %s: %s %s", as_json(by), job.id, job.action, what)
        self._jobs[job.id], self._tasks[job.id] = job, self._background.start(self._run(job, order))
        self._tasks[job.id].add_done_callback(lambda _: self._end(job))
        for old in [one for one in self._jobs if one not in self._tasks][:-KEPT_JOBS]:
            del self._jobs[old]
        return job

    def cancel(self, id: str, by: str) -> Job:
        """Let a job end soon.  What it has done stays done, and the other messages stay where they are."""
        job = self.named(id)
        if job.state in ("waiting", "finding", "running"):
            logger.warning("%s has cancelled job %s", as_json(by), id)
            job.state = "cancelling"
            self._tasks[id].cancel()
        return job

    async def _run(self, job: Job, order: Order) -> None:
        try:
            async with self._turn:
                left = await self._round(job, order, None)
                while left:
                    left = await self._round(job, order, left)
            job.state = "done"
        except Exception as error:  # the job's page and the log show it
            job.state, job.trouble = "failed", in_words(error)

    def _end(self, job: Job) -> None:
        del self._tasks[job.id]
        job.state = job.state if job.state in ("done", "failed") else "cancelled"
        why = f": {as_json(job.trouble)}" if job.trouble else ""
        logger.warning("job %s of %s is %s after %d messages%s", job.id, as_json(job.by), job.state, job.done, why)
        self._changed()

    async def _round(self, job: Job, order: Order, among: Collection[str] | None) -> Collection[str]:
        """Find the oldest messages of an order that fit into memory, and change them.

        among: what the round before has returned, which is the refs of all that it found; none if no more are left.
        """
        shelf, before = failed_messages_in(order.place, self._app), job.done
        oldest = _Oldest(order, plain_topics(self._app), among)
        job.state = "finding"
        async with aclosing(shelf.scan()) as pages:
            async for page in pages:
                for failed in page:
                    oldest.offer(failed)
                job.total = max(job.total, before + len(oldest.refs))
        if among is None and order.count is not None and job.total > order.count:
            raise ReliamqError(f"more messages match than the {order.count} counted, so nothing was done; count again")
        job.state, found = "running", oldest.in_order()
        if found:
            change = shelf.drop if order.action == "drop" else shelf.resend
            await change(found, lambda done: setattr(job, "done", before + done))
        job.done = before + len(found)
        return oldest.refs if len(found) < len(oldest.refs) else ()


class _Oldest:
    """Keeps the oldest messages that an order covers, up to `ROUND_BYTES`.  refs: those of all that it covers."""

    def __init__(self, order: Order, plain: Collection[str], among: Collection[str] | None) -> None:
        self._order, self._plain, self._among, self._bytes = order, plain, among, 0
        self._latest_first: list[tuple[float, str, FailedMessage]] = []
        self._seen, self.refs = set[tuple[float, str]](), set[str]()

    def offer(self, failed: FailedMessage) -> None:
        failure = Failure.of(failed)
        name = -failure.failed_at.timestamp(), failure.ref
        if name in self._seen or (self._among is not None and failure.ref not in self._among):
            return
        if not self._order.covers(failure) or not has_text(failed, self._order.q, self._plain):
            return
        self._seen.add(name)
        self.refs.add(failure.ref)
        heapq.heappush(self._latest_first, (*name, replace(failed, record=replace(failed.record, traceback=""))))
        self._bytes += _size_of(failed)
        while self._bytes > ROUND_BYTES and len(self._latest_first) > 1:
            self._bytes -= _size_of(heapq.heappop(self._latest_first)[2])

    def in_order(self) -> list[FailedMessage]:
        """Return the messages, the oldest first.  Of two failures of one message, only the later one counts."""
        return list({ref: failed for _, ref, failed in sorted(self._latest_first, reverse=True)}.values())


def _size_of(failed: FailedMessage) -> int:
    return failed.record.message.size + len(failed.record.reason) + OVERHEAD_BYTES
