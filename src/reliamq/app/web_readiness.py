"""The readiness of a web process, which can serve requests as long as its outbox accepts messages."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from reliamq.app.application import Reliamq
from reliamq.app.internals import Internals
from reliamq.monitoring.health import NOT_STARTED
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.telemetry import otel
from reliamq.telemetry.health import Health

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["WebReadiness"]

logger = logging.getLogger("reliamq.web")

TIMEOUT_SECONDS = 5.0
REUSE_SECONDS = 1.0
"""Probes are unauthenticated, so they cause at most one query in this time."""


class WebReadiness:
    """Checks the outbox of an application on request."""

    def __init__(self, app: Reliamq) -> None:
        self._app = app
        self._problems: tuple[str, ...] = ("the outbox: it has not answered yet",)
        self._due_at = -inf
        self._outage_log = OutageLog(logger)

    async def health(self) -> Health:
        """Return the application's health, with the problems of its worker, relay and broker as warnings."""
        health = self._app.health()
        if Internals(self._app).is_attached and not self._app.is_open:
            return replace(health, not_ready=("the application is not open",))

        if time.monotonic() >= self._due_at:
            self._due_at = inf
            try:
                self._problems = await self._check_outbox()
            finally:
                self._due_at = time.monotonic() + REUSE_SECONDS

        waiting = [reason for reason in health.not_ready if reason not in (*health.not_live, NOT_STARTED)]
        return replace(health, not_ready=(*health.not_live, *self._problems), warnings=(*waiting, *health.warnings))

    async def _check_outbox(self) -> tuple[str, ...]:
        if self._app.tenants is not None:  # one tenant's outage must not take the others out of service
            return ()

        from reliamq.database import READING  # it loads SQLAlchemy

        try:
            with otel.quiet():
                async with (
                    asyncio.timeout(TIMEOUT_SECONDS),
                    self._select_engine() as engine,
                    engine.execution_options(**{READING: True}).connect() as connection,
                ):
                    await connection.exec_driver_sql("SELECT 1")
        except Exception as error:
            self._outage_log.warning("the database of the outbox does not answer: %s", summarize_error(error))
            return ("the outbox: its database does not answer",)
        return ()

    @asynccontextmanager
    async def _select_engine(self) -> AsyncIterator[AsyncEngine]:
        """Yield the engine of transactions while it is idle, and otherwise that of background work.

        The first also shows that transactions can connect. But even below its size, a pool that is in use can make a
        probe wait behind requests, because the server may refuse further connections.
        """
        from sqlalchemy import QueuePool

        context = Internals(self._app).context
        async with context.borrow_databases() as databases:
            engine = await (await databases.for_transaction(None)).session_engine()
            if isinstance(engine.pool, QueuePool) and engine.pool.checkedout():
                async with context.maintenance.databases() as background:
                    yield await background.engine(None)
            else:
                yield engine
