"""The asynchronous interface to a broker's file. A dedicated thread runs the SQL."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Set as AbstractSet
from contextlib import AbstractContextManager, asynccontextmanager

import anyio

from reliamq.spi import RejectionReason, TopicSpec
from reliamq_embedded.claims import Member
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.settings import Location
from reliamq_embedded.worker import Job, Worker

__all__ = ["Database", "database_at"]


_mutex = threading.Lock()
_databases: weakref.WeakValueDictionary[object, Database] = weakref.WeakValueDictionary()
_inherited: list[Worker] = []  # never closed: closing a parent's connection in a forked child could corrupt the file


class Database:
    """One broker's SQLite database, shared by all its users in this process."""

    def __init__(self, location: Location, clock: Callable[[], float]) -> None:
        self.location = location
        self.clock = clock
        self.declared: dict[str, TopicSpec] = {}  # by this process, to declare them again after a restore

        self._worker: Worker | None = None
        self._users = 0  # the number of active `opened` blocks
        self._process = os.getpid()

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Keep the database open during the block. Raises `ConfigurationError` or `BrokerUnavailable`."""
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
        """Whether the file neither exists nor is open, so that opening the broker would create it."""
        return self.location.is_missing() and not self.is_open

    def _enter(self) -> None:
        if self._process != os.getpid():
            if self._worker is not None:
                _inherited.append(self._worker)
            self._worker = None
            self._users = 0
            self._process = os.getpid()

        if self._worker is None:
            self._worker = Worker(self.location, self.clock)
            if self.location.path is None:
                weakref.finalize(self, self._worker.stop)
        self._users += 1

    async def _leave(self) -> None:
        self._users -= 1
        # An in-memory broker lives as long as any backend refers to it
        if self._users or self.location.path is None or self._worker is None:
            return

        worker = self._worker
        self._worker = None
        closed = Job(lambda connection: None)
        worker.stop(closed)
        await asyncio.wait((closed.future,), timeout=self.location.settings.patience_seconds)

    async def read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Run a read-only function outside a transaction, and return its result. Raises the same errors as `write`."""
        return await self._run(Job(function), None)

    async def write[T](
        self,
        function: Callable[[sqlite3.Connection], T],
        *,
        wakes: AbstractSet[str] = frozenset(),
        deadline: float | None = None,
        durable: bool = True,
    ) -> T:
        """Run a function in a transaction that other callers may share, and return its result after the commit.

        If the caller is cancelled, the function may still run and be committed.

        Args:
            function: May run again after a rollback; only the last run counts.
            wakes: The topics whose waiting consumers are woken after the commit. The function may still add to it.
            deadline: When to stop waiting, on the monotonic clock. The default is after `patience_seconds`.
            durable: Whether the changes must survive a power failure.

        Raises:
            StoreFailure: The file cannot be written, or the deadline has passed.
            Exception: Whatever `function` raises, or `opened` if the file had to be reopened.
        """
        return await self._run(Job(function, writes=True, wakes=wakes, durable=durable), deadline)

    def write_later(self, function: Callable[[sqlite3.Connection], object], *, wakes: frozenset[str]) -> None:
        """Queue a write without waiting for it."""
        if self._worker is not None:
            self._worker.submit(Job(function, writes=True, wakes=wakes))

    async def _run[T](self, job: Job[T], deadline: float | None) -> T:
        url = self.location.url
        worker = self._opened_worker()
        worker.submit(job)

        timeout = self.location.settings.patience_seconds if deadline is None else deadline - time.monotonic()
        await asyncio.wait((job.future,), timeout=max(0.0, timeout))
        if job.future.done():
            if job.error is not None:
                raise job.error
            return job.value  # type: ignore[return-value]  # a job that succeeded has a value

        if worker.withdraw(job):
            detail = f"{url}: another process held the write lock until the deadline; nothing was stored."
            raise StoreFailure(url, RejectionReason.UNAVAILABLE, detail)
        raise StoreFailure(url, None, f"{url}: the commit was not finished by the deadline.")

    def watch(self, member: Member) -> AbstractContextManager[asyncio.Future[None]]:
        """Provide a future that resolves when a write may have made messages available to a consumer."""
        return self._opened_worker().watch(member)

    def _opened_worker(self) -> Worker:
        if self._worker is None or self._process != os.getpid():
            raise StoreFailure(self.location.url, RejectionReason.UNAVAILABLE, "the broker is not open in this process")
        return self._worker


def database_at(location: Location, clock: Callable[[], float]) -> Database:
    """Return the `Database` shared by all callers with the same file, settings and clock, or the same memory name."""
    key = location.name if location.path is None else (location.path, location.settings, clock)
    with _mutex:
        database = _databases.get(key)
        if database is None:
            database = _databases[key] = Database(location, clock)
        return database
