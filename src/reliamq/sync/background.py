"""Runs an event loop in a thread, from the first call until it is closed."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from reliamq.parts.closing import end_tasks
from reliamq.sync.opened import Opened

__all__ = ["Background"]

T = TypeVar("T")


class Background:
    """Does the async work of all threads of a process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin without a loop, and with a lock that nobody holds."""
        self._lock = threading.Lock()
        self._running: _Running | None = None

    def call(self, work: Callable[[Opened], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` in the loop, and return its result.  Interrupted: the work runs on."""
        with self._lock:
            self._running = self._running or _Running()
            result = asyncio.run_coroutine_threadsafe(self._running.counted(work), self._running.loop)
        return result.result()

    def close(self) -> None:
        """Wait for the work that has begun, close what it has opened, and end the loop."""
        self.pause()
        self.resume()

    def pause(self) -> None:
        """Close, and let new calls wait until :meth:`resume`."""
        if not self._is_own_thread():
            self._lock.acquire()
            running, self._running = self._running, None
            if running is not None:
                running.end()

    def resume(self) -> None:
        """Let calls begin again."""
        if not self._is_own_thread():
            self._lock.release()

    def _is_own_thread(self) -> bool:
        # The lifespan of an application may start a program there, and the loop cannot wait for its own end
        return isinstance(threading.current_thread(), _Running)


class _Running(threading.Thread):
    """The thread of the loop.  It is a daemon, because Python waits for other threads before it calls ``atexit``."""

    def __init__(self) -> None:
        super().__init__(name="reliamq.sync", daemon=True)
        self.loop, self._opened, self._ending = asyncio.new_event_loop(), Opened(), asyncio.Event()
        self._calls: set[Any] = set()
        self.start()

    def run(self) -> None:
        # Not asyncio.run, which starts a thread at its end.  Python 3.12 refuses that while the process ends
        try:
            self.loop.run_until_complete(self._serve())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        finally:
            self.loop.close()

    async def counted(self, work: Callable[[Opened], Coroutine[Any, Any, T]]) -> T:
        self._calls.add(task := asyncio.current_task())
        try:
            return await work(self._opened)
        finally:
            self._calls.remove(task)

    def end(self) -> None:
        self.loop.call_soon_threadsafe(self._ending.set)
        self.join()

    async def _serve(self) -> None:
        await self._ending.wait()
        if self._calls:  # each has a deadline
            await asyncio.wait(self._calls)
        try:
            await self._opened.aclose()
        finally:
            await end_tasks(asyncio.all_tasks() - {asyncio.current_task()})
