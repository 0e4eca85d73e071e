"""An event loop in a background thread, which starts on first use and runs until it is closed."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from weakref import WeakSet

from reliamq.runtime.tasks import end_tasks
from reliamq.sync.resources import Resources

__all__ = ["BackgroundLoop"]

THREAD_EXIT_TIMEOUT_SECONDS = 5.0
_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class BackgroundLoop:
    """Runs coroutines on behalf of all threads of a process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Return to the initial state: no loop, and a released lock. The child process calls this after a fork."""
        self._lock = threading.Lock()
        self._thread: _LoopThread | None = None

    @property
    def resources(self) -> Resources | None:
        """What the loop has opened, or None if it is not running."""
        thread = self._thread
        return None if thread is None else thread.resources

    def call[T](self, work: Callable[[Resources], Coroutine[Any, Any, T]]) -> T:
        """Run `work` in the loop, and return its result. If the caller is interrupted, the work continues."""
        with self._lock:
            self._thread = self._thread or _LoopThread()
            future = asyncio.run_coroutine_threadsafe(self._thread.run_tracked(work), self._thread.loop)
        return future.result()

    def close(self) -> None:
        """Wait for the calls in progress, close the resources that they opened, and stop the loop."""
        if not self._in_loop_thread():
            with self._lock:
                self._stop_thread()

    def pause(self) -> None:
        """Close the loop, and block new calls until `resume`."""
        if not self._in_loop_thread():
            self._lock.acquire()
            self._stop_thread()

    def resume(self) -> None:
        """Allow calls again after `pause`."""
        if not self._in_loop_thread():
            self._lock.release()

    def is_other_greenlet(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether `loop` is the background loop, although the caller is not running in it.

        Under gevent all "threads" are greenlets of one native thread, so each of them sees that loop as running.
        """
        return loop in _loops and not self._in_loop_thread()

    def _stop_thread(self) -> None:
        thread = self._thread
        self._thread = None
        if thread is not None:
            thread.stop()

    def _in_loop_thread(self) -> bool:
        # An application's lifespan may fork a subprocess from the loop's thread, which cannot wait for its own exit
        return isinstance(threading.current_thread(), _LoopThread)


class _LoopThread(threading.Thread):
    """The thread that runs the loop. It is a daemon, because Python joins other threads before `atexit` hooks run."""

    def __init__(self) -> None:
        super().__init__(name="reliamq.sync", daemon=True)
        self.loop = asyncio.new_event_loop()
        self.resources = Resources()
        self._stop_requested = asyncio.Event()
        self._calls: set[Any] = set()

        _loops.add(self.loop)
        self.start()

    def run(self) -> None:
        # Not asyncio.run: it starts a thread when it finishes, which Python refuses during interpreter shutdown
        with closing(self.loop), ThreadPoolExecutor(thread_name_prefix=self.name) as executor:
            self.loop.set_default_executor(executor)
            self.loop.run_until_complete(self._serve())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())

    async def run_tracked[T](self, work: Callable[[Resources], Coroutine[Any, Any, T]]) -> T:
        """Run `work`, and make `stop` wait for it."""
        task = asyncio.current_task()
        self._calls.add(task)
        try:
            return await work(self.resources)
        finally:
            self._calls.remove(task)

    def stop(self) -> None:
        threads_before = threading.enumerate()
        self.loop.call_soon_threadsafe(self._stop_requested.set)
        self.join()
        _wait_for_native_exit([thread for thread in threads_before if thread not in threading.enumerate()])

    async def _serve(self) -> None:
        await self._stop_requested.wait()
        if self._calls:
            await asyncio.wait(self._calls)  # each call has its own deadline

        try:
            await self.resources.aclose()
        finally:
            await end_tasks(asyncio.all_tasks() - {asyncio.current_task()})


def _wait_for_native_exit(finished: Sequence[threading.Thread]) -> None:
    """Wait until threads that Python considers finished have also exited in the Linux kernel.

    Until then, such a thread may hold an OpenSSL lock, on which a forked child process would deadlock.
    """
    # Under gevent, threads are greenlets that share the caller's native thread
    native_ids = [thread.native_id for thread in finished if thread.native_id != threading.get_native_id()]
    paths = [f"/proc/self/task/{native_id}" for native_id in native_ids]

    deadline = time.monotonic() + THREAD_EXIT_TIMEOUT_SECONDS
    while any(os.path.exists(path) for path in paths) and time.monotonic() < deadline:
        time.sleep(0.001)
