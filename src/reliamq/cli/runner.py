"""Runs the async part of a command until it returns or a signal stops it.

The first SIGTERM or SIGINT lets running handlers finish, and a later SIGINT cancels them. A cancelled worker releases
its deliveries. The deliveries of a killed worker are redelivered when their leases expire.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from importlib.util import find_spec
from types import FrameType

import anyio
from anyio.abc import TaskStatus

from reliamq.app import Internals, Reliamq
from reliamq.cli.garbage_collection import end_startup
from reliamq.cli.output.terminal import EXIT_ERROR, TRACEBACK_VARIABLE, fail
from reliamq.runtime.backoff import RestartDelay
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import finish_unless_stopped

__all__ = ["Work", "report_periodically", "run_async", "serve"]

logger = logging.getLogger("reliamq.cli")
Work = Callable[[anyio.Event], Awaitable[None]]

REPORT_INTERVAL_SECONDS = 10.0


def run_async[T](function: Callable[[], Awaitable[T]], *, unavailable: int = EXIT_ERROR, uvloop: bool = False) -> T:
    """Run an async function and return its result. On a known error, print one line and exit.

    Args:
        function: The function to run in a new event loop.
        unavailable: The exit code if a broker or database is unavailable. Other known errors exit with code 2.
        uvloop: Use uvloop if it is installed.
    """
    use_uvloop = uvloop and find_spec("uvloop") is not None
    if use_uvloop:
        logger.info("the event loop is uvloop; the setting uvloop = false turns it off")

    interrupted = threading.Event()
    try:
        return anyio.run(_record_interrupt, function, interrupted, backend_options={"use_uvloop": use_uvloop})
    except asyncio.CancelledError:
        if interrupted.is_set():  # asyncio raises this for Ctrl-C if anyio cancelled the task at the same time
            raise KeyboardInterrupt from None
        traceback.print_exc()
        fail("the command did not finish, because the application or a library cancelled it; see the traceback above")
    except Exception as error:
        from reliamq.cli.output.errors import describe_error, describe_transient_error  # loads SQLAlchemy

        reason = describe_error(error)
        if reason is None:
            raise
        if os.environ.get(TRACEBACK_VARIABLE):
            traceback.print_exception(error)
        fail(reason, EXIT_ERROR if describe_transient_error(error) is None else unavailable)


async def _record_interrupt[T](function: Callable[[], Awaitable[T]], interrupted: threading.Event) -> T:
    """Await a function, and set the event if asyncio's handler receives SIGINT meanwhile."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        return await function()

    def record(number: int, frame: FrameType | None) -> None:
        interrupted.set()
        handler(number, frame)

    signal.signal(signal.SIGINT, record)
    try:
        return await function()
    finally:
        if signal.getsignal(signal.SIGINT) is record:
            signal.signal(signal.SIGINT, handler)


async def report_periodically(report: Callable[[], None]) -> None:
    """Call `report` every ten seconds, until cancelled."""

    async def step() -> None:
        report()

    await poll(step, REPORT_INTERVAL_SECONDS, initial_delay=REPORT_INTERVAL_SECONDS)


async def serve(
    app: Reliamq, work: Work, describe_transient: Callable[[Exception], str | None] = lambda error: None
) -> None:
    """Open the application and run `work`, with graceful shutdown on signals.

    Args:
        app: The application.
        work: Receives an event that is set when a signal requests shutdown.
        describe_transient: Returns a description of an error after which to reopen the application and retry, or None
            to raise the error.
    """
    backoff = RestartDelay()
    async with anyio.create_task_group() as tasks:
        shutdown = _Shutdown(tasks.cancel_scope)
        await tasks.start(shutdown.handle_signals)

        while not shutdown.stop.is_set():
            started_at = time.monotonic()
            try:
                await _open_and_run(app, work, shutdown)
                break
            except Exception as error:
                reason = describe_transient(error)
                if reason is None:
                    raise

            if shutdown.stop.is_set():
                logger.warning("stopped while waiting: %s", reason)
                break

            delay = backoff.after(time.monotonic() - started_at)
            logger.error("%s; retrying in %.1f s", reason, delay)
            with anyio.move_on_after(delay):
                await shutdown.stop.wait()

        tasks.cancel_scope.cancel()


async def _open_and_run(app: Reliamq, work: Work, shutdown: _Shutdown) -> None:
    async with Internals(app).keeping_engines(), AsyncExitStack() as stack:
        if not await finish_unless_stopped(shutdown.stop, stack.enter_async_context(app)):
            return

        end_startup()
        try:
            await work(shutdown.stop)
        finally:  # all deliveries are settled or released
            shutdown.log_duration()


class _Shutdown:
    """Handles signals: the first SIGTERM or SIGINT sets `stop`, and a later SIGINT cancels `scope`."""

    def __init__(self, scope: anyio.CancelScope) -> None:
        self.stop = anyio.Event()
        self._scope = scope
        self._stopping_since = 0.0

    def log_duration(self) -> None:
        """Log how long the shutdown took, if a signal requested it."""
        if self.stop.is_set():
            logger.info("stopped after %.1f s", time.monotonic() - self._stopping_since)

    async def handle_signals(self, *, task_status: TaskStatus[None]) -> None:
        """Receive signals until cancelled."""
        with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            task_status.started()  # until here a signal kills the process, so nothing may be open yet
            async for number in signals:
                if not self.stop.is_set():
                    self.stop.set()
                    self._stopping_since = time.monotonic()
                    logger.info("stopping: work in progress may finish; the next SIGINT cancels it")
                # A second SIGTERM is ignored: systemd signals both a worker and its supervisor, which forwards it
                elif number == signal.SIGINT:
                    self._scope.cancel()
