"""Opens applications and their databases on demand for synchronous callers, and keeps them open."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import time
from collections.abc import Callable, Coroutine, Hashable
from contextlib import AsyncExitStack, aclosing
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

from reliamq.app import Internals, Reliamq, Sessions, databases_of, sessions_of
from reliamq.runtime.errors import summarize_error
from reliamq.settings import masked
from reliamq.spi import BrokerUnavailable

__all__ = ["Resources"]

logger = logging.getLogger("reliamq.sync")

ENGINE_TIMEOUT_SECONDS = 90.0
"""How long a transaction waits for its engine and tables. It is longer than SQLite's wait for the write lock."""


class Resources:
    """The applications and databases that the background loop has opened. The async methods run in that loop."""

    def __init__(self) -> None:
        self._app_tasks: dict[Reliamq, _AppTask] = {}
        self._sessions: dict[Reliamq, Sessions] = {}
        self._sources = WeakKeyDictionary[Sessions, dict[Hashable, Any]]()
        self._stack = AsyncExitStack()
        self._sessions_lock = asyncio.Lock()

    async def wait_until_open(self, app: Reliamq, deadline: timedelta) -> timedelta:
        """Open an application if necessary, and return how long that took. Errors of `async with app` propagate.

        Raises:
            BrokerUnavailable: The deadline passed. The application continues to open in the background.
        """
        if app.is_open:
            return timedelta(0)

        started = time.monotonic()
        app_task = self._app_tasks.get(app)
        if app_task is None or app_task.task.done():
            app_task = _AppTask(app)
            self._app_tasks[app] = app_task

        done, _ = await asyncio.wait(
            {app_task.task, app_task.opened}, timeout=deadline.total_seconds(), return_when=asyncio.FIRST_COMPLETED
        )
        if not done:
            raise BrokerUnavailable(masked(app.backend.url), "the broker or the database did not respond in time")
        if app_task.task.done():
            app_task.task.result()  # raises the error that prevented opening

        return timedelta(seconds=time.monotonic() - started)

    async def open_source[T](
        self, app: Reliamq, kind: type | None, ask: Callable[[Sessions], Coroutine[Any, Any, T]]
    ) -> T:
        """Return the engine or the pool for a transaction.

        Args:
            app: The application.
            kind: The class of the session or the connection, or None for the default.
            ask: Opens the source. It runs in the event loop that owns the application's databases.

        Raises:
            TimeoutError: The database or the event loop of `app` is not responding.
        """
        async with asyncio.timeout(ENGINE_TIMEOUT_SECONDS):
            sessions = sessions_of(app) if app.is_open else await self._standalone_sessions(app)
            key = _source_key(sessions, kind)
            source = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(ask(sessions), sessions.loop))

        if app.tenants is None:  # a tenant can be removed or moved at any time
            self._sources.setdefault(sessions, {})[key] = source
        return source

    def find_source(self, app: Reliamq, kind: type | None) -> Any:
        """Return an earlier result of `open_source` that is still valid, or None. Any thread may call this."""
        sessions = sessions_of(app) if app.is_open else self._sessions.get(app)
        return None if sessions is None else self._sources.get(sessions, {}).get(_source_key(sessions, kind))

    async def aclose(self) -> None:
        """Close the applications and the databases. Each application first waits for pending confirmations (P7)."""
        for app_task in self._app_tasks.values():
            self._stack.push_async_callback(app_task.stop)
        await self._stack.aclose()

    async def _standalone_sessions(self, app: Reliamq) -> Sessions:
        """Return sessions that work without an open application, and therefore without a broker."""
        async with self._sessions_lock:
            if app not in self._sessions:
                await Internals(app).load_schema_ids()
                if app.tenants is None:  # a tenant's tables are created with its first transaction
                    await app.create_tables()
                sessions = aclosing(Sessions(databases_of(app)))
                self._sessions[app] = await self._stack.enter_async_context(sessions)
        return self._sessions[app]


def _source_key(sessions: Sessions, kind: type | None) -> Hashable:
    """Return what a source depends on. An application can replace or rebind its sessionmaker between transactions."""
    setup = sessions.databases.setup
    return kind, setup.factories.get(False), setup.engine_for(setup.database, is_async=False)


class _AppTask:
    """Keeps an application open in a dedicated task, because its lifespan may have to start and end in one task."""

    def __init__(self, app: Reliamq) -> None:
        self.opened = asyncio.get_running_loop().create_future()
        self._stop_requested = asyncio.Event()

        # The context is empty, so that the application's tasks do not keep the first caller's request alive
        self.task = asyncio.create_task(self._keep_open(app), context=contextvars.Context())
        self.task.add_done_callback(_log_failure)

    async def _keep_open(self, app: Reliamq) -> None:
        async with app:
            self.opened.set_result(None)
            await self._stop_requested.wait()

    async def stop(self) -> None:
        self._stop_requested.set()
        if not self.opened.done():
            self.task.cancel()
        await asyncio.wait({self.task})


def _log_failure(task: asyncio.Task[None]) -> None:
    # All callers may have timed out already, and then nothing else reports the error
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("the application could not be opened or closed: %s", summarize_error(error))
