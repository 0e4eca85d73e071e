"""Serves the dashboard in the event loop of the application process."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import uvicorn

from reliamq.app import Reliamq
from reliamq.cli.processes.ui_server import create_page, needs_password, server_config

__all__ = ["Dashboard"]

SHUTDOWN_TIMEOUT_SECONDS = 1
"""How long a reload waits for open requests."""


class Dashboard:
    """The dashboard, with the access rules of `reliamq ui`.

    Args:
        app: The application.
        listener: The listening socket.
        password: Permits changes if the settings have no login.

    Attributes:
        uses_password: Whether `password` is accepted.
    """

    def __init__(self, app: Reliamq, listener: socket.socket, password: str) -> None:
        self.uses_password = needs_password(app.settings.ui)
        self._page = create_page(app, app.settings.ui, password)

        # No lifespan, so that polling starts at the first request, and not before the tables are created
        config = server_config(self._page, shutdown_seconds=SHUTDOWN_TIMEOUT_SECONDS, lifespan="off")
        self._server = _Server(config)
        self._listener = listener

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Serve requests during the block."""
        task = asyncio.create_task(self._server.serve([self._listener]), name="dashboard")
        try:
            yield
        finally:
            self._server.should_exit = True
            await task
            await self._page.aclose()


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the worker."""
        yield
