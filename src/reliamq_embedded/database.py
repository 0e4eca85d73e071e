"""Lets asynchronous code read and write a broker's file, while a thread of its own runs the SQL."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Set as AbstractSet
from contextlib import AbstractContextManager, asynccontextmanager
from typing import TypeVar

import anyio

from reliamq.spi import RejectionReason, TopicSpec
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.settings import Location
from reliamq_embedded.worker import Job, Worker

__all__ = ["Database", "database_at"]

T = TypeVar("T")

_mutex = threading.Lock()
_databases: weakref.WeakValueDictionary[object, Database] = weakref.WeakValueDictionary()
_inherited: list[Worker] = []  # connections of the parent process: closing one in a forked child could harm the file


class Database:
    """Reads and writes one broker's file or memory, for all that use the broker in this process."""

    def __init__(self, location: Location, clock: Callable[[], float]) -> None:
        self.location, self.clock = location, clock
        self._worker: Worker | None = None
        self._users = 0  # running `opened` blocks
        self._process = os.getpid()
        self.declared: dict[str, TopicSpec] = {}  # by this process, to declare them again after a restore

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Keep the broker open inside the `with` block.  Raises ConfigurationError or BrokerUnavailable."""
        self._enter()
        try:
            await self.read(lambda connection: None)
            yield
        finally:
            with anyio.CancelScope(shield=True):
                await self._leave()

    @property
    def is_open(self) -> bool:
        return self._worker is not None and self._process == os.getpid()

    @property
    def is_missing(self) -> bool:
        """True if the file neither exists nor is open, so that opening the broker would create it."""
        return self.location.is_missing() and not self.is_open

    def _enter(self) -> None:
        if self._process != os.getpid():
            if self._worker is not None:
                _inherited.append(self._worker)
            self._worker, self._users, self._process = None, 0, os.getpid()
        if self._worker is None:
            self._worker = Worker(self.location, self.clock)
            if self.location.path is None:
                weakref.finalize(self, self._worker.stop)
        self._users += 1

    async def _leave(self) -> None:
        self._users -= 1
        # A broker in memory lives as long as any backend that names it
        if self._users or self.location.path is None or self._worker is None:
            return
        worker, self._worker = self._worker, None
        closed = Job(lambda connection: None)
        worker.stop(closed)
        await asyncio.wait((closed.future,), timeout=self.location.settings.patience_seconds)

    async def read(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Run a function that only reads, without a transaction, and return its result.  Raises like `write`."""
        return await self._done(Job(function), None)

    async def write(
        self,
        function: Callable[[sqlite3.Connection], T],
        *,
        wakes: AbstractSet[str] = frozenset(),
        deadline: float | None = None,
        must_last: bool = True,
    ) -> T:
        """Run a function in a transaction that other callers may share, and return its result after the commit.

        function: may be called again after a rollback; only the last call counts.
        wakes: names of topics in which it makes messages available, so that waiting members look for them.  The
            function may still add names.
        deadline: monotonic seconds; None: the setting `patience_seconds` limits the wait.
        must_last: whether the changes must survive a power cut.
        Raises StoreFailure if the file cannot be written or the deadline passes, the errors of `opened` if the
        file had to be opened again, and what `function` raises.
        Cancelled: the function may still run and be committed.
        """
        return await self._done(Job(function, writes=True, wakes=wakes, must_last=must_last), deadline)

    def write_later(self, function: Callable[[sqlite3.Connection], object], *, wakes: frozenset[str]) -> None:
        """Queue a function that writes, and return at once.  wakes: as in `write`."""
        if self._worker is not None:
            self._worker.submit(Job(function, writes=True, wakes=wakes))

    async def _done(self, job: Job[T], deadline: float | None) -> T:
        url, worker = self.location.url, self._opened_worker()
        worker.submit(job)
        patience = self.location.settings.patience_seconds if deadline is None else deadline - time.monotonic()
        await asyncio.wait((job.future,), timeout=max(0.0, patience))
        if job.future.done():
            if job.error is not None:
                raise job.error
            return job.value  # type: ignore[return-value]  # done without an error: it has a value
        if worker.withdraw(job):
            detail = f"{url}: another process held the file until the deadline; nothing was stored."
            raise StoreFailure(url, RejectionReason.UNAVAILABLE, detail)
        raise StoreFailure(url, None, f"{url}: the commit was not finished by the deadline.")

    def news(self, topic: str) -> AbstractContextManager[asyncio.Future[None]]:
        """Give the `with` block a future that is done when a write may have made messages of the topic available."""
        return self._opened_worker().news(topic)

    def _opened_worker(self) -> Worker:
        if self._worker is None or self._process != os.getpid():
            raise StoreFailure(self.location.url, RejectionReason.UNAVAILABLE, "it is not open in this process")
        return self._worker


def database_at(location: Location, clock: Callable[[], float]) -> Database:
    """Return the database that callers with the same file, settings and clock, or the same name in memory, share."""
    key = location.name if location.path is None else (location.path, location.settings, clock)
    with _mutex:
        database = _databases.get(key)
        if database is None:
            database = _databases[key] = Database(location, clock)
        return database
