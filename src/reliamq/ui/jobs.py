"""Runs background jobs, which continue after the browser disconnects, and replays, requeues and drops in them.

A job has no state that a crash could lose: a message leaves the dead-letter queue or the parked rows only once it has
been processed (C5).
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Literal, Self

from pydantic import AwareDatetime, Field, model_validator
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.spi import ReliamqError
from reliamq.ui.background import BackgroundTasks, describe_cause
from reliamq.ui.failed_messages import FailedMessage, failed_messages_in
from reliamq.ui.filters import Failure, Filter, contains_text, non_sensitive_topics
from reliamq.ui.rendering import Problem
from reliamq.ui.scans import Scan
from reliamq.ui.text import as_json

__all__ = ["Count", "Job", "JobRunner", "Order", "UnknownJob", "count_matches"]

logger = logging.getLogger("reliamq.ui")
Action = Literal["replay", "requeue", "drop"]
State = Literal["waiting", "finding", "running", "cancelling", "done", "cancelled", "failed"]
Work = Callable[[], Awaitable[None]]

NO_SUCH_JOB = "There is no such job in this process. Another process may be running it, or a restart has ended it."
SUBJECTS = {
    "dead-letters": "dead letters",
    "parked": "parked rows",
    "missing": "missing messages",
    "diverged": "diverged messages",
}
MAX_FINISHED_JOBS = 50
MAX_ACTIVE_JOBS = 10
MAX_EXAMPLES = 5
BATCH_BYTES = 256 * 2**20
"""A job holds about this many bytes of messages in memory, and scans again for each further batch."""
MESSAGE_OVERHEAD_BYTES = 1000


class Order(Filter):
    """An action and the messages to apply it to. Without `until`, the messages are only counted."""

    action: Action = Field(description="Use replay for dead letters, and requeue for parked rows.")
    scope: Literal["all", "only"] = Field(description="All matching messages, or only the ones listed in 'only'.")
    only: list[str] = Field(default=[], max_length=1000, description="The refs of individual failures.")
    until: AwareDatetime | None = Field(default=None, description="From the count. Later failures are not affected.")
    count: int | None = Field(default=None, ge=0, description="From the count. If more match, the job does nothing.")
    to_group: str = Field(default="", description="Replay to this group instead of the one in which a message failed.")
    allow_repeats: bool = Field(default=False, description="Also replay dead letters that could take effect twice.")

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        resend = "replay" if self.place == "dead-letters" else "requeue"
        if self.action not in ("drop", resend):
            raise ValueError(f"action must be '{resend}' or 'drop' for place '{self.place}'")
        if self.to_group and self.action != "replay":
            raise ValueError("action must be 'replay' with 'to_group'")
        if (self.scope == "only") != bool(self.only):
            raise ValueError("no message is selected" if self.scope == "only" else "scope must be 'only' with 'only'")
        return self

    def covers(self, failure: Failure) -> bool:
        is_before_cutoff = self.until is None or failure.failed_at <= self.until
        return self.matches(failure) and is_before_cutoff and (self.scope == "all" or failure.ref in self.only)


@dataclass(frozen=True, slots=True)
class Count:
    """The number of messages that a job would change. To start it, repeat the request with `count` and `until`."""

    count: int
    until: datetime | None
    examples: list[Failure]


def count_matches(scan: Scan, order: Order) -> Count:
    """Count the messages that an order covers. Raise HTTPException if the scan failed, so the number is unknown."""
    if scan.error:
        raise HTTPException(503, f"The messages cannot be counted, so nothing was done: {scan.error}")

    covered = [failure for failure in scan.failures(order) if order.covers(failure)]
    if order.scope == "all":  # the scan has seen only some of the messages that failed while it ran
        covered = [failure for failure in covered if failure.failed_at <= scan.started_at]

    latest = heapq.nlargest(MAX_EXAMPLES, covered, key=lambda failure: failure.failed_at)
    return Count(len(covered), latest[0].failed_at if latest else None, latest)


@dataclass(slots=True)
class Job:
    """A replay, requeue, drop, repair or review that runs in the background.

    Attributes:
        by: The user who started the job.
        done: The number of messages processed so far.
        total: The number of messages found so far.
        trouble: The error, if the job has failed.
    """

    action: Literal[Action, "repair", "review"]
    place: str
    by: str
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    began_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    state: State = "waiting"
    done: int = 0
    total: int = 0
    trouble: str = ""

    @property
    def title(self) -> str:
        return f"{self.action.capitalize()} {SUBJECTS[self.place]}"

    @property
    def is_active(self) -> bool:
        return self.state not in ("done", "cancelled", "failed")


class UnknownJob(Problem):
    """An error whose page keeps trying, because the next request may reach the process that has the job."""


class JobRunner:
    """Runs jobs one at a time, and calls `on_finished` after each."""

    def __init__(self, app: Reliamq, background: BackgroundTasks, on_finished: Callable[[], None]) -> None:
        self._app = app
        self._background = background
        self._on_finished = on_finished
        self._lock = asyncio.Lock()
        self._jobs: dict[str, Job] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._active_by_key: dict[object, Job] = {}

    def __iter__(self) -> Iterator[Job]:
        return reversed(self._jobs.values())

    def get(self, job_id: str) -> Job | UnknownJob:
        return self._jobs.get(job_id) or UnknownJob(404, NO_SUCH_JOB)

    def start(self, order: Order, by: str) -> Job:
        """Start a replay, a requeue or a drop."""
        job = Job(order.action, order.place, by)
        selection = order.model_dump(exclude_defaults=True, exclude={"action"})
        return self.submit(job, selection, partial(self._run_order, job, order), key=job.id)

    def submit(self, job: Job, selection: object, work: Work, *, key: object, follow_up: Work | None = None) -> Job:
        """Start a job, and return it.

        Args:
            job: The new job.
            selection: Describes its messages in the log.
            work: Makes the changes, while no other job does.
            key: If an active job has this key, as after a double click, that job is returned instead.
            follow_up: Runs after `work`. It must change nothing, because the next job does not wait for it.
        """
        if key in self._active_by_key:
            return self._active_by_key[key]
        if len(self._tasks) >= MAX_ACTIVE_JOBS:
            raise HTTPException(
                429, f"{MAX_ACTIVE_JOBS} jobs are active, so nothing was done; wait for them, or cancel some."
            )

        logger.warning("%s has started job %s: %s %s", as_json(job.by), job.id, job.action, as_json(selection))

        task = self._background.start(self._run(job, work, follow_up))
        task.add_done_callback(lambda _: self._finish(job, key))
        self._jobs[job.id] = job
        self._tasks[job.id] = task
        self._active_by_key[key] = job

        finished = [job_id for job_id in self._jobs if job_id not in self._tasks]
        for job_id in finished[:-MAX_FINISHED_JOBS]:
            del self._jobs[job_id]
        return job

    def cancel(self, job_id: str, by: str) -> Job:
        """Request the cancellation of a job. Its changes are not undone, and unprocessed messages stay in place."""
        job = self._jobs.get(job_id)
        if job is None:
            raise HTTPException(404, f"{NO_SUCH_JOB} Nothing was cancelled; send the request again.")

        if job.state in ("waiting", "finding", "running"):
            logger.warning("%s has cancelled job %s", as_json(by), job_id)
            job.state = "cancelling"
            self._tasks[job_id].cancel()
        return job

    async def _run(self, job: Job, work: Work, follow_up: Work | None) -> None:
        try:
            async with self._lock:
                await work()
            if follow_up is not None:
                await follow_up()
            job.state = "done"
        except Exception as error:  # reported on the job's page and in the log
            job.state = "failed"
            job.trouble = describe_cause(error)
        finally:
            self._on_finished()  # in `_finish`, a request could see the final state first, and then an outdated list

    def _finish(self, job: Job, key: object) -> None:
        del self._tasks[job.id]
        del self._active_by_key[key]
        if job.state not in ("done", "failed"):
            job.state = "cancelled"

        reason = f": {as_json(job.trouble)}" if job.trouble else ""
        logger.warning("job %s of %s is %s after %d messages%s", job.id, as_json(job.by), job.state, job.done, reason)

    async def _run_order(self, job: Job, order: Order) -> None:
        refs = await self._run_batch(job, order, None)
        while refs:
            refs = await self._run_batch(job, order, refs)

    async def _run_batch(self, job: Job, order: Order, allowed_refs: Collection[str] | None) -> Collection[str]:
        """Scan for the oldest messages of an order that fit into memory, and apply the action to them.

        Args:
            job: Receives the progress.
            order: The action and the selection.
            allowed_refs: The result of the previous batch, or None for the first batch.

        Returns:
            The refs of all messages that the scan found, or nothing if this batch has processed them all.
        """
        source = failed_messages_in(order.place, self._app, order.to_group or None, allow_repeats=order.allow_repeats)
        batch = _Batch(order, non_sensitive_topics(self._app), allowed_refs)
        done_before = job.done

        job.state = "finding"
        async with aclosing(source.scan()) as pages:
            async for page in pages:
                for failed in page:
                    batch.offer(failed)
                job.total = max(job.total, done_before + len(batch.refs))

        if allowed_refs is None and order.count is not None and job.total > order.count:
            raise ReliamqError(f"more messages match than the {order.count} counted, so nothing was done; count again")

        def report_progress(done: int) -> None:
            job.done = done_before + done

        job.state = "running"
        messages = batch.messages()
        if messages:
            apply = source.drop if order.action == "drop" else source.resend
            await apply(messages, report_progress)

        report_progress(len(messages))
        return batch.refs if len(messages) < len(batch.refs) else ()


class _Batch:
    """Collects the oldest messages that an order covers, up to `BATCH_BYTES`.

    Attributes:
        refs: The refs of all covered messages, including those that did not fit.
    """

    def __init__(self, order: Order, searchable_topics: Collection[str], allowed_refs: Collection[str] | None) -> None:
        self.refs: set[str] = set()
        self._order = order
        self._searchable_topics = searchable_topics
        self._allowed_refs = allowed_refs
        self._seen: set[tuple[float, str]] = set()
        self._heap: list[tuple[float, str, FailedMessage]] = []  # the newest message is on top
        self._bytes = 0

    def offer(self, failed: FailedMessage) -> None:
        failure = Failure.of(failed)
        sort_key = (-failure.failed_at.timestamp(), failure.ref)
        if sort_key in self._seen or (self._allowed_refs is not None and failure.ref not in self._allowed_refs):
            return
        if not self._order.covers(failure) or not contains_text(failed, self._order.q, self._searchable_topics):
            return

        self._seen.add(sort_key)
        self.refs.add(failure.ref)
        without_traceback = replace(failed, record=replace(failed.record, traceback=""))
        heapq.heappush(self._heap, (*sort_key, without_traceback))

        self._bytes += _estimate_size(failed)
        while self._bytes > BATCH_BYTES and len(self._heap) > 1:
            _, _, newest = heapq.heappop(self._heap)
            self._bytes -= _estimate_size(newest)

    def messages(self) -> list[FailedMessage]:
        """Return the messages, oldest first. If a message failed twice, only its later failure is returned."""
        by_ref = {ref: failed for _, ref, failed in sorted(self._heap, reverse=True)}
        return list(by_ref.values())


def _estimate_size(failed: FailedMessage) -> int:
    return failed.record.message.size + len(failed.record.reason) + MESSAGE_OVERHEAD_BYTES
