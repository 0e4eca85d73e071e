"""Runs an event loop in a thread, from the first call until it is closed."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, TypeVar
from weakref import WeakSet

from reliamq.runtime.tasks import end_tasks
from reliamq.sync.opened import Opened

__all__ = ["Background"]

T = TypeVar("T")
GONE_SECONDS = 5.0
_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class Background:
    """Does the async work of all threads of a process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin without a loop, and with a lock that nobody holds."""
        self._lock = threading.Lock()
        self._running: _Running | None = None

    def call(self, work: Callable[[Opened], Coroutine[Any, Any, T]]) -> T:
        """Run `work` in the loop, and return its result.  Interrupted: the work runs on."""
        with self._lock:
            self._running = self._running or _Running()
            result = asyncio.run_coroutine_threadsafe(self._running.counted(work), self._running.loop)
        return result.result()

    def close(self) -> None:
        """Wait for the work that has begun, close what it has opened, and end the loop."""
        if not self._is_own_thread():
            with self._lock:
                self._end()

    def pause(self) -> None:
        """Close, and let new calls wait until `resume`."""
        if not self._is_own_thread():
            self._lock.acquire()
            self._end()

    def resume(self) -> None:
        """Let calls begin again."""
        if not self._is_own_thread():
            self._lock.release()

    def is_foreign_greenlet(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether `loop` is the background loop, although the caller is not running in it.

        Under gevent all "threads" are greenlets of one native thread, so each of them sees that loop as running.
        """
        return loop in _loops and not self._is_own_thread()

    def _end(self) -> None:
        running, self._running = self._running, None
        if running is not None:
            running.end()

    def _is_own_thread(self) -> bool:
        # The lifespan of an application may start a program there, and the loop cannot wait for its own end
        return isinstance(threading.current_thread(), _Running)


class _Running(threading.Thread):
    """The thread of the loop.  It is a daemon, because Python waits for other threads before it calls `atexit`."""

    def __init__(self) -> None:
        super().__init__(name="reliamq.sync", daemon=True)
        self.loop, self._opened, self._ending = asyncio.new_event_loop(), Opened(), asyncio.Event()
        self._calls: set[Any] = set()
        _loops.add(self.loop)
        self.start()

    def run(self) -> None:
        # Not asyncio.run, which starts a thread at its end.  Python 3.12 refuses that while the process ends
        with closing(self.loop), ThreadPoolExecutor(thread_name_prefix=self.name) as threads:
            self.loop.set_default_executor(threads)
            self.loop.run_until_complete(self._serve())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())

    async def counted(self, work: Callable[[Opened], Coroutine[Any, Any, T]]) -> T:
        self._calls.add(task := asyncio.current_task())
        try:
            return await work(self._opened)
        finally:
            self._calls.remove(task)

    def end(self) -> None:
        threads = threading.enumerate()
        self.loop.call_soon_threadsafe(self._ending.set)
        self.join()
        _wait_until_gone([one for one in threads if one not in threading.enumerate()])

    async def _serve(self) -> None:
        await self._ending.wait()
        if self._calls:  # each has a deadline
            await asyncio.wait(self._calls)
        try:
            await self._opened.aclose()
        finally:
            await end_tasks(asyncio.all_tasks() - {asyncio.current_task()})


def _wait_until_gone(ended: Sequence[threading.Thread]) -> None:
    """Wait until Linux too has ended threads that have ended for Python."""
    # Until then such a thread may hold a lock of OpenSSL, for which the child of a fork would wait for ever
    ended = [thread for thread in ended if thread.native_id != threading.get_native_id()]  # gevent's are greenlets
    gives_up = time.monotonic() + GONE_SECONDS
    while any(os.path.exists(f"/proc/self/task/{one.native_id}") for one in ended) and time.monotonic() < gives_up:
        time.sleep(0.001)
