"""Runs the worker of an application beside a test."""

from __future__ import annotations

import asyncio

import anyio

from reliamq.app import Reliamq

__all__ = ["StagedWorker"]


class StagedWorker:
    """Starts at the first need, so that a test can replace provided values before they are made.

    Its task is in no task group, because pytest-asyncio leaves a fixture in another task than it entered it.
    is_outdated: it runs with values that were replaced since.
    """

    def __init__(self, app: Reliamq, wake: asyncio.Event) -> None:
        self._app, self._wake, self._stop = app, wake, anyio.Event()
        self._task: asyncio.Task[None] | None = None
        self.is_outdated = False

    async def start(self) -> None:
        """Make sure that an up-to-date worker runs, if the application has handlers."""
        if self.is_outdated:
            await self.aclose()
        self.is_outdated = False
        if self._task is None and self._app.handlers:
            self._stop = anyio.Event()
            self._task = asyncio.create_task(self._app.run_worker(self._stop))
            self._task.add_done_callback(lambda _: self._wake.set())
            await anyio.lowlevel.checkpoint()

    def check(self) -> None:
        """Raise the error with which the worker has ended, if it has."""
        if self._task is not None and self._task.done():
            task, self._task = self._task, None
            task.result()

    async def aclose(self) -> None:
        """Stop the worker, and raise its error if it has one."""
        task, self._task = self._task, None
        if task is not None:
            self._stop.set()
            with anyio.CancelScope(shield=True):  # it must not outlive its database
                await task
