"""Keeps a `Stage` open in a background event loop, and runs its blocking work in the test's thread."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, ExitStack
from contextvars import Context
from functools import partial
from queue import SimpleQueue
from typing import Any

from anyio.from_thread import BlockingPortal, start_blocking_portal

from reliamq.runtime.threads import executor_of_test
from reliamq.testing.staging.opening import Plan
from reliamq.testing.staging.stage import Stage

__all__ = ["Runner"]


class Runner:
    """Opens a harness on first use, so that a test that does not need it stays fast. See `OnDemand`."""

    def __init__(self, open_plan: Callable[[], AbstractContextManager[Plan]]) -> None:
        self._open_plan = open_plan
        self._lock = threading.Lock()
        self._stack = ExitStack()
        self._opened: tuple[BlockingPortal, Stage] | None = None
        self._executor = _WaitingThread()

    @property
    def stage(self) -> Stage:
        """The harness, which this opens."""
        return self._open()[1]

    def open(self) -> None:
        self._open()

    def _open(self) -> tuple[BlockingPortal, Stage]:
        with self._lock:
            self._opened = self._opened or self._create_context().run(self._start)
            return self._opened

    def _start(self) -> tuple[BlockingPortal, Stage]:
        with ExitStack() as stack:
            plan = stack.enter_context(self._open_plan())
            portal = stack.enter_context(start_blocking_portal())
            stage = stack.enter_context(portal.wrap_async_context_manager(plan.staged()))
            self._stack = stack.pop_all()
        return portal, stage

    def close(self) -> None:
        with self._lock:
            self._opened = None
            self._stack.close()

    def call[T](self, function: Callable[[Stage], Awaitable[T]]) -> T:
        """Await a function in the loop. Meanwhile, this thread runs the plain `def` handlers."""
        portal, stage = self._open()
        future: Future[T] = self._create_context().run(lambda: portal.start_task_soon(function, stage))
        try:
            self._executor.work_until(future)
        except BaseException:
            future.cancel()
            raise
        return future.result()

    def _create_context(self) -> Context:
        # Without the test's variables: a handler must not find a request or an application context that a worker lacks
        context = Context()
        context.run(executor_of_test.set, self._executor)
        return context


class _WaitingThread(Executor):
    """Runs functions in the thread that calls `work_until`."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        future: Future[T] = Future()
        self._jobs.put(partial(_run, partial(function, *arguments, **options), future))
        return future

    def work_until(self, done: Future[Any]) -> None:
        done.add_done_callback(lambda _: self._jobs.put(lambda: None))
        while not done.done() or not self._jobs.empty():
            self._jobs.get()()


def _run[T](function: Callable[[], T], future: Future[T]) -> None:
    if not future.set_running_or_notify_cancel():
        return

    try:
        future.set_result(function())
    except Exception as error:
        future.set_exception(error)
    except BaseException:  # Ctrl+C, a test's timeout and `pytest.fail` are meant for the test
        future.set_exception(RuntimeError("the test was interrupted"))
        raise
