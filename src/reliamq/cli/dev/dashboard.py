"""Serves the dashboard in the event loop of the application process."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import uvicorn

from reliamq.app import Reliamq
from reliamq.cli.processes.ui_server import create_page, server_config

__all__ = ["serving_dashboard"]

SHUTDOWN_TIMEOUT_SECONDS = 1
"""How long a reload waits for open requests."""


@asynccontextmanager
async def serving_dashboard(app: Reliamq, listener: socket.socket, password: str) -> AsyncIterator[None]:
    """Serve the dashboard during the block, with the access rules of `reliamq ui`.

    Args:
        app: The application.
        listener: The listening socket.
        password: Permits changes if the settings have no login.
    """
    page = create_page(app, app.settings.ui, password)
    # No lifespan, so that polling starts at the first request, and not before the tables are created
    server = _Server(server_config(page, shutdown_seconds=SHUTDOWN_TIMEOUT_SECONDS, lifespan="off"))

    task = asyncio.create_task(server.serve([listener]), name="dashboard")
    try:
        yield
    finally:
        server.should_exit = True
        await task
        await page.aclose()


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the worker."""
        yield
