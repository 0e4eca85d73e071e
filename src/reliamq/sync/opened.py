"""Opens applications and their databases for the threads that need them, and keeps them open."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import time
from contextlib import AsyncExitStack, aclosing
from datetime import timedelta
from typing import TYPE_CHECKING

from reliamq.app import Reliamq, Sessions, databases_of, sessions_of
from reliamq.runtime.errors import summarize_error
from reliamq.settings import masked
from reliamq.spi import BrokerUnavailable

if TYPE_CHECKING:
    from sqlalchemy import Engine

__all__ = ["Opened"]

logger = logging.getLogger("reliamq.sync")
ENGINE_SECONDS = 90.0
"""How long a transaction waits for its tables.  It is more than a writer waits for another one on SQLite."""


class Opened:
    """Keeps what the background loop has opened.  Its methods run in that loop."""

    def __init__(self) -> None:
        self._visits: dict[Reliamq, _Visit] = {}
        self._sessions: dict[Reliamq, Sessions] = {}
        self._stack, self._creating = AsyncExitStack(), asyncio.Lock()

    async def wait_until_open(self, app: Reliamq, deadline: timedelta) -> timedelta:
        """Open an application unless it is open, and return how long that took.

        Raises the errors of `async with app`, and BrokerUnavailable at the deadline; then the opening goes on.
        """
        if app.is_open:
            return timedelta(0)
        began, visit = time.monotonic(), self._visits.get(app)
        if visit is None or visit.task.done():
            visit = self._visits[app] = _Visit(app)
        either = {visit.task, visit.is_open}
        if not (await asyncio.wait(either, timeout=deadline.total_seconds(), return_when=asyncio.FIRST_COMPLETED))[0]:
            raise BrokerUnavailable(masked(app.backend.url), "it, or the database, has not answered by the deadline")
        if visit.task.done():
            visit.task.result()
        return timedelta(seconds=time.monotonic() - began)

    async def sync_engine(self, app: Reliamq, tenant: str | None) -> Engine:
        """Return the engine for a transaction.  Raises TimeoutError if the database or the loop of `app` hangs."""
        async with asyncio.timeout(ENGINE_SECONDS):
            sessions = sessions_of(app) if app.is_open else await self._own_sessions(app)
            return await asyncio.wrap_future(
                asyncio.run_coroutine_threadsafe(sessions.sync_engine(tenant), sessions.loop)
            )

    async def aclose(self) -> None:
        """Close the applications, each after its missing confirmations (P7), and the databases."""
        for visit in self._visits.values():
            self._stack.push_async_callback(visit.end)
        await self._stack.aclose()

    async def _own_sessions(self, app: Reliamq) -> Sessions:
        """Return sessions that need no open application, and so no broker."""
        async with self._creating:
            if app not in self._sessions:
                if app.tenants is None:  # a tenant gets its tables with its first transaction
                    await app.create_tables()
                sessions = aclosing(Sessions(databases_of(app)))
                self._sessions[app] = await self._stack.enter_async_context(sessions)
        return self._sessions[app]


class _Visit:
    """Keeps an application open in one task, because its lifespan may have to end in the task in which it began."""

    def __init__(self, app: Reliamq) -> None:
        self.is_open, self._ending = asyncio.get_running_loop().create_future(), asyncio.Event()
        # With an empty context, because the tasks of the application must not keep the request of the first caller
        self.task = asyncio.create_task(self._stay(app), context=contextvars.Context())
        self.task.add_done_callback(_log_failure)

    async def _stay(self, app: Reliamq) -> None:
        async with app:
            self.is_open.set_result(None)
            await self._ending.wait()

    async def end(self) -> None:
        self._ending.set()
        if not self.is_open.done():
            self.task.cancel()
        await asyncio.wait({self.task})


def _log_failure(task: asyncio.Task[None]) -> None:
    # No caller may be waiting any more
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("the application could not be opened or closed: %s", summarize_error(error))
