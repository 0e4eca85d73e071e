"""Runs the application's worker in the background of a test."""

from __future__ import annotations

import asyncio

import anyio

from reliamq.app import Reliamq

__all__ = ["StagedWorker"]


class StagedWorker:
    """Starts the worker on first use, so that a test can override dependencies before they are created.

    Its task is not in a task group, because pytest-asyncio exits a fixture in a different task than it entered it.

    Attributes:
        is_outdated: Whether a dependency was overridden after the worker started.
    """

    def __init__(self, app: Reliamq, wake: asyncio.Event) -> None:
        self._app = app
        self._wake = wake
        self._stop = anyio.Event()
        self._task: asyncio.Task[None] | None = None
        self.is_outdated = False

    async def start(self) -> None:
        """Start the worker, or restart it if it is outdated. An application without handlers needs none."""
        if self.is_outdated:
            await self.aclose()
        self.is_outdated = False

        if self._task is None and self._app.handlers:
            self._stop = anyio.Event()
            self._task = asyncio.create_task(self._app.run_worker(self._stop))
            self._task.add_done_callback(lambda _: self._wake.set())
            await anyio.lowlevel.checkpoint()

    def check(self) -> None:
        """Raise the worker's error if it has stopped with one."""
        if self._task is not None and self._task.done():
            task = self._task
            self._task = None
            task.result()

    async def aclose(self) -> None:
        """Stop the worker, and raise its error if it has one."""
        task = self._task
        self._task = None
        if task is not None:
            self._stop.set()
            with anyio.CancelScope(shield=True):  # the worker must not outlive its database
                await task
