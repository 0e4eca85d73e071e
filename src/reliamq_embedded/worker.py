"""The thread that runs all SQL of one broker.

It uses group commit: all queued writes run in one transaction, and are reported as done after its commit. Concurrent
publishers and consumers therefore share one fsync (P1).
"""

from __future__ import annotations

import asyncio
import logging
import queue
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence, Set as AbstractSet
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from reliamq.runtime import tracers
from reliamq_embedded.claims import Member, find_idle
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.file import BrokerFile
from reliamq_embedded.retention import Sweeper
from reliamq_embedded.settings import Location

__all__ = ["Job", "Worker"]

logger = logging.getLogger(__name__)

# How often to poll for commits of other processes, which takes no lock. Polling slows down when they are idle.
_ACTIVE_POLL_SECONDS = 0.005
_IDLE_POLL_SECONDS = 0.02
_IDLE_AFTER_SECONDS = 1.0

# How often to delete expired messages: after a write, and otherwise
_ACTIVE_SWEEP_SECONDS = 0.25
_IDLE_SWEEP_SECONDS = 5.0


@dataclass(slots=True, eq=False)
class Job[T]:
    """A function to run on the database connection, in a transaction if it writes.

    Attributes:
        function: May run again after a rollback; only the last run counts.
        wakes: The topics in which the function makes messages available.
        durable: Whether the changes must survive a power failure.
        future: Resolves in the caller's event loop once `value` or `error` holds the result.
    """

    function: Callable[[sqlite3.Connection], T]
    writes: bool = False
    wakes: AbstractSet[str] = frozenset()
    durable: bool = True
    future: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    started: bool = False
    withdrawn: bool = False
    value: T | None = None
    error: BaseException | None = None

    def run(self, connection: sqlite3.Connection) -> None:
        self.value = self.function(connection)
        self.error = None


class Worker:
    """Runs jobs on a broker's connection in a dedicated thread. The public methods are thread-safe."""

    def __init__(self, location: Location, clock: Callable[[], float]) -> None:
        self._file = BrokerFile(location)
        self._clock = clock
        self._queue: queue.SimpleQueue[Job[Any] | None] = queue.SimpleQueue()
        self._last_job: Job[Any] | None = None

        self._mutex = threading.Lock()  # guards the watchers, and each job's `started` and `withdrawn`
        self._watchers: dict[asyncio.Future[None], Member] = {}
        self._polled_at = time.monotonic()
        self._changed_at = self._polled_at

        self._sweeper = Sweeper()
        self._sweep_at = self._polled_at + _ACTIVE_SWEEP_SECONDS
        self._wrote = False

        threading.Thread(target=self._run, name=f"reliamq {self._file.name}", daemon=True).start()

    # --- from any thread -------------------------------------------------------------------------------------------

    def submit(self, job: Job[Any]) -> None:
        self._queue.put(job)

    def withdraw(self, job: Job[Any]) -> bool:
        """Cancel a job that has not started yet, and return whether it was cancelled."""
        with self._mutex:
            job.withdrawn = not job.started
            return job.withdrawn

    @contextmanager
    def watch(self, member: Member) -> Iterator[asyncio.Future[None]]:
        """Provide a future that resolves when a write may have made messages available to a consumer."""
        wakeup = asyncio.get_running_loop().create_future()
        with self._mutex:
            self._watchers[wakeup] = member
        try:
            yield wakeup
        finally:
            with self._mutex:
                del self._watchers[wakeup]

    def stop(self, last: Job[Any] | None = None) -> None:
        """End the thread after the queued jobs. The future of `last` resolves once the file is closed."""
        self._last_job = last
        self._queue.put(None)

    # --- the thread ------------------------------------------------------------------------------------------------

    @tracers.quiet()
    def _run(self) -> None:
        while self._run_once():
            pass
        self._file.close()
        if self._last_job is not None:
            self._notify([self._last_job], frozenset())

    def _run_once(self) -> bool:
        """Run the queued jobs and any housekeeping that is due. Return False if the thread must end."""
        jobs = self._next_jobs()
        self._process([job for job in jobs if job is not None])
        if self._watchers:
            self._poll_for_commits()
        self._sweep_when_due()
        return None not in jobs

    def _next_jobs(self) -> Sequence[Job[Any] | None]:
        """Wait for a job or for housekeeping, and return all queued jobs. A None among them ends the thread."""
        jobs: list[Job[Any] | None] = []
        until_sweep = max(0.0, self._sweep_at - time.monotonic())
        with suppress(queue.Empty):
            jobs.append(
                self._queue.get(timeout=min(until_sweep, self._poll_interval()) if self._watchers else until_sweep)
            )
            while True:
                jobs.append(self._queue.get_nowait())
        return jobs

    def _process(self, jobs: Sequence[Job[Any]]) -> None:
        reads = [job for job in jobs if not job.writes]
        writes = [job for job in jobs if job.writes]

        for job in reads:
            self._read(job)
        if writes:
            self._wrote = True
            self._sweep_at = min(self._sweep_at, time.monotonic() + _ACTIVE_SWEEP_SECONDS)
            self._write(writes)
        if jobs:
            self._notify(jobs, frozenset().union(*(job.wakes for job in writes if job.error is None)))

    def _read(self, job: Job[Any]) -> None:
        try:
            if self._start(job):
                job.run(self._file.connection())
        except Exception as error:  # raised in the caller's task
            job.error = self._file.translate_error(error)

    def _write(self, jobs: Sequence[Job[Any]]) -> None:
        """Run jobs in one transaction. If a job fails, rerun each in its own transaction, so the others succeed."""

        def run_all(connection: sqlite3.Connection) -> None:
            for job in jobs:
                if self._start(job):
                    job.run(connection)

        try:
            self._file.transaction(run_all, durable=any(job.durable for job in jobs))
        except Exception as error:  # raised in the callers' tasks
            if len(jobs) == 1 or isinstance(error, StoreFailure):  # a failure of the file would only repeat
                for job in jobs:
                    job.error = self._file.translate_error(error)
            else:
                for job in jobs:
                    self._write([job])

    def _start(self, job: Job[Any]) -> bool:
        with self._mutex:
            job.started = not job.withdrawn
            return job.started

    # --- housekeeping ----------------------------------------------------------------------------------------------

    def _sweep_when_due(self) -> None:
        now = time.monotonic()
        if now < self._sweep_at:
            return

        more = False
        if self._file.is_open:
            try:
                more = self._sweep()
            except Exception as error:  # housekeeping must not affect publishers and consumers
                logger.warning("%s: cannot delete expired messages; retrying later: %s", self._file.name, error)
                self._sweeper = Sweeper()  # its progress was rolled back

        self._sweep_at = now if more else now + (_ACTIVE_SWEEP_SECONDS if self._wrote else _IDLE_SWEEP_SECONDS)
        self._wrote = False

    def _sweep(self) -> bool:
        now = self._clock()
        more = False

        def sweep(connection: sqlite3.Connection) -> None:
            nonlocal more
            more = self._sweeper.sweep(connection, now)

        if self._sweeper.has_work(self._file.connection(), now):
            self._file.transaction(sweep)
        return more

    def _notify(self, jobs: Sequence[Job[Any]], topics: frozenset[str]) -> None:
        """Resolve the futures of finished jobs, and wake the consumers that watch these topics."""
        with self._mutex:
            wakeups = [future for future, member in self._watchers.items() if member.topic in topics] if topics else []

        futures = [*(job.future for job in jobs), *wakeups]
        for loop in {future.get_loop() for future in futures}:
            with suppress(RuntimeError):  # the loop is closed, so no task is waiting for the result
                loop.call_soon_threadsafe(_resolve, [future for future in futures if future.get_loop() is loop])

    def _poll_interval(self) -> float:
        return _ACTIVE_POLL_SECONDS if self._polled_at - self._changed_at < _IDLE_AFTER_SECONDS else _IDLE_POLL_SECONDS

    def _poll_for_commits(self) -> None:
        """If another process has committed, wake the waiting consumers of the topics that have messages."""
        now = time.monotonic()
        if now - self._polled_at < _ACTIVE_POLL_SECONDS:
            return
        self._polled_at = now

        if self._file.was_changed():
            self._changed_at = now
            with self._mutex:
                members = list(self._watchers.values())

            idle = self._find_idle_groups() if len(members) > 1 else set()
            topics = (member.topic for member in members if (member.group, member.topic, member.name) not in idle)
            self._notify((), frozenset(topics))

    def _find_idle_groups(self) -> set[tuple[int, str, str]]:
        try:
            return find_idle(self._file.connection()) if self._file.is_open else set()
        except sqlite3.Error, ValueError:
            return set()  # the consumers that wake up will hit the error and report it


def _resolve(futures: Sequence[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
