"""Virtual time: when every task is waiting, the clock jumps to the next timer.

A test can therefore use the default leases, timeouts and retry delays, and assert elapsed time on a busy machine:

    @pytest.mark.anyio
    @pytest.mark.usefixtures("virtual_time")
    async def test_a_failed_message_is_retried():
        app = Reliamq(Settings(), backend=MemoryBroker().backend())  # see tests.support.memory_log
        ...
        async with working(app):
            await anyio.sleep(60)  # takes milliseconds
            await eventually(lambda: len(attempts) == 8, seconds=3600)  # this timeout is virtual too

Without pytest, write `with use_virtual_time(): asyncio.run(...)`. Create applications after virtual time has started.

It replaces the event loop's clock, `time.monotonic`, `time.time`, their `_ns` variants and the clock of SQLite. In the
test's own thread, `time.sleep` advances the clock, which simulates a blocked event loop. Each iteration of the event
loop takes a microsecond, so compare times with `pytest.approx(expected, abs=0.1)`.

The clock stands still while a task awaits a worker thread, so SQLite databases, `memory://`, `embedded://`, `Stage` and
synchronous handlers work. `MemoryBroker` is cheaper and, having no thread, exactly repeatable.

Limits:

- The clock does not wait for sockets, subprocesses or other threads, such as those of `reliamq.sync` and of credential
  providers.
- A synchronous handler that blocks stops the clock, unless it waits for a `ThreadEvent`. One that only needs to be
  slow should therefore call `anyio.from_thread.run_sync(time.sleep, seconds)`.
- A loop that never waits for a timer, such as endless immediate redeliveries, nearly stops the clock.
- `datetime.now()`, and so `Message.time`, stays real.
- Polling still costs processor time. Skip hours or days with `Stage.advance`.
"""

from __future__ import annotations

import asyncio
import queue
import selectors
import sqlite3
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from types import ModuleType

import aiosqlite
import anyio.to_thread
import pytest

from reliamq.idempotency.memory import MemoryLeaseStore
from reliamq_embedded.backend import EmbeddedBackend
from reliamq_embedded.worker import Worker
from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["ThreadEvent", "use_virtual_time"]

TICK_SECONDS = 1e-6
"""Added in each iteration of the event loop, so that rounding cannot keep a deadline in the future forever."""
THREAD_POLL_SECONDS = 0.002
JULIAN_DAY_OF_UNIX_EPOCH = 2440587.5
AIOSQLITE_STOP_METHOD = "stop" if hasattr(aiosqlite.Connection, "stop") else "_stop_running"
"""`make oldest` uses aiosqlite 0.20, whose connection is itself a thread, and stops at a sentinel in its queue."""

_real_monotonic = time.monotonic
_real_time = time.time
_real_sleep = time.sleep
_real_select = selectors.DefaultSelector.select
_real_connect = sqlite3.connect
_clock: _Clock | None = None


@pytest.fixture
def virtual_time() -> Iterator[None]:
    """Run the test, and the fixtures that are set up after this one, in virtual time."""
    with use_virtual_time():
        yield


@contextmanager
def use_virtual_time(start: float | None = None) -> Iterator[None]:
    """Run this thread's event loops in virtual time.

    Args:
        start: The initial Unix time, for an exactly repeatable run. By default, the clocks continue from the real time.
    """
    with pytest.MonkeyPatch.context() as patch:
        clock = _Clock(start, _WorkerThreads(patch))
        patch.setitem(globals(), "_clock", clock)
        patch.setattr(selectors.DefaultSelector, "select", lambda self, timeout=None: clock.select(self, timeout))
        patch.setattr(time, "sleep", clock.sleep)
        _replace_clocks(patch)
        yield


class ThreadEvent(threading.Event):
    """An event on which a synchronous handler can hang while virtual time passes."""

    def wait(self, timeout: float | None = TIMEOUT_SECONDS) -> bool:
        if (clock := _clock) is None:
            return super().wait(timeout)

        with clock.threads.blocked_while(lambda: not self.is_set()):
            return super().wait(timeout)


class _Clock:
    def __init__(self, start: float | None, threads: _WorkerThreads) -> None:
        self.now = _real_monotonic() if start is None else 1_000_000.0
        self.unix_offset = (_real_time() if start is None else start) - self.now
        self.threads = threads
        self._owner = threading.get_ident()

    def sleep(self, seconds: float) -> None:
        if threading.get_ident() == self._owner:
            self.now += seconds
        else:
            _real_sleep(seconds)

    def select(self, selector: selectors.BaseSelector, timeout: float | None) -> list:
        """Return the ready file descriptors. If there are none, add the timeout to the clock instead of waiting."""
        if threading.get_ident() != self._owner or timeout is None:
            return _real_select(selector, timeout)

        self.now += TICK_SECONDS
        started = _real_monotonic()
        while timeout and self.threads.are_busy():
            if events := _real_select(selector, THREAD_POLL_SECONDS):
                return events
            if _real_monotonic() - started > TIMEOUT_SECONDS:
                raise TimeoutError("a blocked worker thread has stopped the virtual clock; run this test in real time")

        events = _real_select(selector, 0)
        if not events:
            self.now += timeout
        return events


class _WorkerThreads:
    """Tracks the work of the threads of asyncio, anyio, aiosqlite and the embedded broker."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._patch = patch
        self._jobs: list[Callable[[], bool]] = []  # each returns whether it has finished
        self._awaited_calls: set[object] = set()
        self._running_calls: set[object] = set()  # includes the calls that their tasks have abandoned
        self._waits: set[Callable[[], bool]] = set()  # each returns whether its thread is still blocked

        self._track_anyio_threads()
        self._track_lock_waits()
        self._track_aiosqlite_queues()
        self._track_executor_shutdown()

        self._after(asyncio.BaseEventLoop, "run_in_executor", lambda future, *_: self._jobs.append(future.done))
        self._after(aiosqlite.Connection, AIOSQLITE_STOP_METHOD, self._track_exit)
        self._after(Worker, "submit", self._track_job)
        self._after(Worker, "stop", self._track_job)

    def are_busy(self) -> bool:
        self._jobs = [is_finished for is_finished in self._jobs if not is_finished()]
        calls = self._awaited_calls | self._running_calls
        return bool(self._jobs) or len(calls) > sum(is_blocked() for is_blocked in self._waits.copy())

    @contextmanager
    def blocked_while(self, condition: Callable[[], bool]) -> Iterator[None]:
        """Count the calling thread as idle during the block, as long as the condition holds."""
        with _member_of(self._waits, condition):
            yield

    def _track_anyio_threads(self) -> None:
        run_sync = anyio.to_thread.run_sync

        async def tracked(function, *arguments, **options):
            call = object()

            def run():
                with _member_of(self._running_calls, call):
                    return function(*arguments)

            with _member_of(self._awaited_calls, call):
                return await run_sync(run, **options)

        self._patch.setattr(anyio.to_thread, "run_sync", tracked)

    def _track_aiosqlite_queues(self) -> None:
        """Observe the queue and not the connection's methods, because SQLAlchemy also writes to it directly."""
        calls = self._awaited_calls

        class CallQueue(queue.SimpleQueue):
            def put_nowait(self, call: object) -> None:
                future = call[0] if isinstance(call, tuple) else None
                if future is not None and future.get_loop().is_running():
                    calls.add(future)
                    future.add_done_callback(calls.remove)
                super().put_nowait(call)

        self._patch.setattr(aiosqlite.core, "SimpleQueue", CallQueue)

    def _track_executor_shutdown(self) -> None:
        """A closing event loop waits for its threads with a timeout."""
        shut_down = asyncio.BaseEventLoop.shutdown_default_executor

        async def tracked(*arguments):
            with _member_of(self._awaited_calls, object()):
                await shut_down(*arguments)

        self._patch.setattr(asyncio.BaseEventLoop, "shutdown_default_executor", tracked)

    def _track_lock_waits(self) -> None:
        """Let time pass while a thread waits for another SQLite transaction, whose task may wait for the clock."""
        # Imported here, so that the plugin loads with earlier releases
        from reliamq.database.sqlite.write_queue import BEGIN_WRITING, QueueingConnection

        execute = QueueingConnection.execute
        writers = weakref.WeakSet()  # the locks of the connections whose latest attempt began a transaction
        mutex = threading.Lock()

        def is_blocked(connection: QueueingConnection) -> bool:
            """Ignore the order of the queue, because a writer that has waited too long in it can overtake the first."""
            with mutex:
                return any(lock._is_requested and lock._path == connection._lock._path for lock in writers)

        def tracked(connection: QueueingConnection, sql: str, *parameters: object) -> sqlite3.Cursor:
            if sql != BEGIN_WRITING:
                return execute(connection, sql, *parameters)

            with mutex:
                writers.discard(connection._lock)
            with self.blocked_while(lambda: is_blocked(connection)):
                cursor = execute(connection, sql, *parameters)
            with mutex:
                writers.add(connection._lock)
            return cursor

        self._patch.setattr(QueueingConnection, "execute", tracked)

    def _track_exit(self, _result: object, connection: aiosqlite.Connection) -> None:
        thread = connection if isinstance(connection, threading.Thread) else connection._thread
        self._jobs.append(lambda: not thread.is_alive())

    def _track_job(self, _result: object, _worker: Worker, job=None) -> None:
        if job is not None:
            self._jobs.append(job.future.done)

    def _after(self, owner: object, name: str, callback: Callable[..., None]) -> None:
        """Pass the result and the arguments of each call of a method to a callback."""
        original = getattr(owner, name)

        def observed(*arguments):
            result = original(*arguments)
            callback(result, *arguments)
            return result

        self._patch.setattr(owner, name, observed)


@contextmanager
def _member_of(members: set, member: object) -> Iterator[None]:
    members.add(member)
    try:
        yield
    finally:
        members.remove(member)


@lru_cache(maxsize=1)
def _modules_with_clocks(_module_count: int) -> list[ModuleType]:
    """Return our modules that import a clock by name. They are searched again when the number of modules changes."""
    own = [module for name, module in list(sys.modules.items()) if name.startswith(("reliamq", "tests."))]
    return [module for module in own if any(callable(vars(module).get(name)) for name in ("monotonic", "time"))]


def _replace_clocks(patch: pytest.MonkeyPatch) -> None:
    modules = _modules_with_clocks(len(sys.modules))
    for name, real, virtual in (("monotonic", _real_monotonic, _monotonic), ("time", _real_time, _time)):
        patch.setattr(time, f"{name}_ns", lambda read=virtual: int(read() * 1e9))
        for module in (time, *modules):
            if vars(module).get(name) is real:
                patch.setattr(module, name, virtual)

    patch.setitem(EmbeddedBackend.__init__.__kwdefaults__, "clock", _time)
    patch.setitem(MemoryLeaseStore.__init__.__kwdefaults__, "clock", _monotonic)
    patch.setattr(sqlite3, "connect", _connect)
    patch.setattr(sqlite3.dbapi2, "connect", _connect)


# A module that is first imported in virtual time may keep these two functions, so they fall back to the real clocks.
def _monotonic() -> float:
    return clock.now if (clock := _clock) else _real_monotonic()


def _time() -> float:
    return clock.now + clock.unix_offset if (clock := _clock) else _real_time()


def _connect(*arguments, **options) -> sqlite3.Connection:
    connection = _real_connect(*arguments, **options)
    connection.create_function("julianday", 1, lambda _now: JULIAN_DAY_OF_UNIX_EPOCH + _time() / 86_400)
    return connection
