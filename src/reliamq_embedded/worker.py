"""Runs all SQL of a broker in one thread.

The thread runs all queued jobs that write in one transaction, and reports them as done after its COMMIT.  So many
publishers and members share one wait for the disk (P1).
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
from typing import Any, Generic, TypeVar

from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.file import BrokerFile
from reliamq_embedded.retention import Sweeper
from reliamq_embedded.settings import Location

__all__ = ["Job", "Worker"]

T = TypeVar("T")
logger = logging.getLogger(__name__)

_QUICK, _IDLE = 0.005, 0.02  # seconds between two looks for what other processes wrote; a look takes no lock
_IDLE_AFTER = 1.0  # seconds in which they wrote nothing
_SWEEP, _SWEEP_IDLE = 0.25, 5.0  # seconds between two sweeps: after writing, and idle


@dataclass(slots=True, eq=False)
class Job(Generic[T]):
    """A function for the worker to run on the database connection, in a transaction if it writes.

    function: may be called again after a rollback; only the last call counts.
    wakes: names of topics in which the function makes messages available.
    must_last: whether the changes must survive a power cut.
    future: is done, in the caller's event loop, when `value` or `error` has the result.
    """

    function: Callable[[sqlite3.Connection], T]
    writes: bool = False
    wakes: AbstractSet[str] = frozenset()
    must_last: bool = True
    future: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    started: bool = False
    withdrawn: bool = False
    value: T | None = None
    error: BaseException | None = None

    def run(self, connection: sqlite3.Connection) -> None:
        self.value, self.error = self.function(connection), None


class Worker:
    """Runs jobs on a broker's connection, in a thread of its own.  Public methods may be called from any thread."""

    def __init__(self, location: Location, clock: Callable[[], float]) -> None:
        self._file, self._clock = BrokerFile(location), clock
        self._queue: queue.SimpleQueue[Job[Any] | None] = queue.SimpleQueue()
        self._mutex = threading.Lock()  # guards the futures below, and whether jobs are started or withdrawn
        self._waiting: dict[asyncio.Future[None], str] = {}  # for news of these topics
        self._looked_at = self._news_at = time.monotonic()
        self._last_job: Job[Any] | None = None
        self._sweeper = Sweeper()
        self._sweep_at = self._news_at + _SWEEP
        self._wrote = False
        threading.Thread(target=self._work, name=f"reliamq {self._file.name}", daemon=True).start()

    # --- from any thread -------------------------------------------------------------------------------------------

    def submit(self, job: Job[Any]) -> None:
        self._queue.put(job)

    def withdraw(self, job: Job[Any]) -> bool:
        """Cancel a job that has not started yet, and return whether it was cancelled."""
        with self._mutex:
            job.withdrawn = not job.started
            return job.withdrawn

    @contextmanager
    def news(self, topic: str) -> Iterator[asyncio.Future[None]]:
        """Give the `with` block a future that is done when a write may have made messages of the topic available."""
        news = asyncio.get_running_loop().create_future()
        with self._mutex:
            self._waiting[news] = topic
        try:
            yield news
        finally:
            with self._mutex:
                del self._waiting[news]

    def stop(self, last: Job[Any] | None = None) -> None:
        """End the thread after the queued jobs.

        last: a job that does nothing.  Its future is done when the file is closed, so that a caller can wait for that.
        """
        self._last_job = last
        self._queue.put(None)

    # --- the thread ------------------------------------------------------------------------------------------------

    def _work(self) -> None:
        while self._turn():
            pass
        self._file.close()
        if self._last_job is not None:
            self._answer([self._last_job], frozenset())

    def _turn(self) -> bool:
        """Run the queued jobs and the housekeeping that is due.  Return False if the thread must end now."""
        jobs = self._next_jobs()
        self._process([job for job in jobs if job is not None])
        if self._waiting:
            self._look_for_foreign_news()
        self._sweep_when_due()
        return None not in jobs

    def _next_jobs(self) -> Sequence[Job[Any] | None]:
        """Wait for a job, or until housekeeping is due.  Return all queued jobs; None among them ends the thread."""
        jobs: list[Job[Any] | None] = []
        pause = max(0.0, self._sweep_at - time.monotonic())
        with suppress(queue.Empty):
            jobs.append(self._queue.get(timeout=min(pause, self._pause()) if self._waiting else pause))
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
            self._sweep_at = min(self._sweep_at, time.monotonic() + _SWEEP)
            self._write(writes)
        if jobs:
            self._answer(jobs, frozenset().union(*(job.wakes for job in writes if job.error is None)))

    def _read(self, job: Job[Any]) -> None:
        try:
            if self._start(job):
                job.run(self._file.connection())
        except Exception as error:  # the caller is told
            job.error = self._file.judged(error)

    def _write(self, jobs: Sequence[Job[Any]]) -> None:
        """Run jobs in one transaction; if a job fails, run each alone, so that the others succeed."""

        def run_all(connection: sqlite3.Connection) -> None:
            for job in jobs:
                if self._start(job):
                    job.run(connection)

        try:
            self._file.transaction(run_all, must_last=any(job.must_last for job in jobs))
        except Exception as error:  # as above
            if len(jobs) == 1 or isinstance(error, StoreFailure):  # the file is at fault: alone it would go no better
                for job in jobs:
                    job.error = self._file.judged(error)
            else:
                for job in jobs:
                    self._write([job])

    def _start(self, job: Job[Any]) -> bool:
        with self._mutex:
            job.started = not job.withdrawn
            return job.started

    # --- housekeeping ----------------------------------------------------------------------------------------------

    def _sweep_when_due(self) -> None:
        """Remove some finished messages if it is time for that."""
        now = time.monotonic()
        if now < self._sweep_at:
            return
        more = False
        if self._file.is_open:
            try:
                more = self._sweep()
            except Exception as error:  # the users of the broker must not suffer from it
                logger.warning("%s: could not remove finished messages, will try again: %s", self._file.name, error)
                self._sweeper = Sweeper()  # what this one thinks it has removed was rolled back
        self._sweep_at = now if more else now + (_SWEEP if self._wrote else _SWEEP_IDLE)
        self._wrote = False

    def _sweep(self) -> bool:
        now, more = self._clock(), [False]
        if self._sweeper.has_work(self._file.connection(), now):
            self._file.transaction(lambda connection: more.append(self._sweeper.sweep(connection, now)))
        return more[-1]

    def _answer(self, jobs: Sequence[Job[Any]], topics: frozenset[str]) -> None:
        """Tell callers that their jobs are done, and wake members that wait for messages of the topics."""
        with self._mutex:
            news = [future for future, topic in self._waiting.items() if topic in topics] if topics else []
        futures = [*(job.future for job in jobs), *news]
        for loop in {future.get_loop() for future in futures}:
            with suppress(RuntimeError):  # that loop is closed: nobody waits there, and the file has the outcome
                loop.call_soon_threadsafe(_finish, [one for one in futures if one.get_loop() is loop])

    def _pause(self) -> float:
        return _QUICK if self._looked_at - self._news_at < _IDLE_AFTER else _IDLE

    def _look_for_foreign_news(self) -> None:
        """If another process has written to the file, wake all members that wait for messages."""
        now = time.monotonic()
        if now - self._looked_at < _QUICK:
            return
        self._looked_at = now
        if self._file.was_changed():
            self._news_at = now
            with self._mutex:
                topics = frozenset(self._waiting.values())
            self._answer((), topics)


def _finish(futures: Sequence[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
