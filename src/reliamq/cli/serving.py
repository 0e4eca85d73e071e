"""Runs the work of a command until it ends or a signal stops it.

The first SIGTERM or SIGINT lets running handlers finish, and a SIGINT after it cancels them.  A cancelled worker
releases its deliveries.  The deliveries of a killed worker come back after their lease.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from importlib.util import find_spec
from typing import TypeVar

import anyio
from anyio.abc import TaskStatus

from reliamq.app import Reliamq
from reliamq.cli.terminal import REFUSED, TRACEBACK, refuse
from reliamq.runtime.backoff import RetryDelay

__all__ = ["PAUSES", "STEADY_SECONDS", "TRY_AGAIN", "keep_reporting", "run_async", "serve"]

logger = logging.getLogger("reliamq.cli")
T = TypeVar("T")
Work = Callable[[anyio.Event], Awaitable[None]]
TRY_AGAIN = 75  # EX_TEMPFAIL of sysexits.h
REPORT_EVERY = 10.0
STEADY_SECONDS = 10.0
"""A process that ran for so long did not fail at its start."""
PAUSES = {"first": 1.0, "ceiling": 30.0}
"""Seconds between the attempts to start something."""


def run_async(function: Callable[[], Awaitable[T]], *, unavailable: int = REFUSED, uvloop: bool = False) -> T:
    """Run an async function and return its result.  If it fails with a known error, print that in one line and exit.

    unavailable: the exit code if a broker or database cannot be reached yet.  For other errors it is 2.
    uvloop: whether to run the function on uvloop, if that is installed.
    """
    if uvloop := uvloop and find_spec("uvloop") is not None:
        logger.info("the event loop is uvloop; the setting uvloop = false turns it off")
    try:
        return anyio.run(function, backend_options={"use_uvloop": uvloop})
    except asyncio.CancelledError:  # asyncio raises it for Ctrl-C if anyio cancelled the task in the same moment
        raise KeyboardInterrupt from None
    except Exception as error:
        from reliamq.cli.failures import what_failed, what_passes  # here, because it loads SQLAlchemy

        if (why := what_failed(error)) is None:
            raise
        if os.environ.get(TRACEBACK):
            traceback.print_exception(error)
        refuse(why, REFUSED if what_passes(error) is None else unavailable)


async def keep_reporting(report: Callable[[], None]) -> None:
    """Call `report` every ten seconds, until cancelled."""
    while True:
        await anyio.sleep(REPORT_EVERY)
        report()


async def serve(app: Reliamq, work: Work, passes: Callable[[Exception], str | None] = lambda error: None) -> None:
    """Open `app` and run `work`, which gets an event that is set when a signal asks it to end.

    passes: returns a text about an error after which `app` is to be opened again, or None to raise the error.
    """
    pause = RetryDelay(**PAUSES)
    async with anyio.create_task_group() as tasks:
        signals = _Signals(tasks.cancel_scope)
        await tasks.start(signals.listen)
        while not signals.stop.is_set():
            began = time.monotonic()
            try:
                await _open_and_run(app, work, signals)
                break
            except Exception as error:
                if (why := passes(error)) is None:
                    raise
            if signals.stop.is_set():
                logger.warning("stopped while it waited: %s", why)
                break
            if time.monotonic() - began > STEADY_SECONDS:
                pause.reset()
            seconds = pause.longer()
            logger.error("%s; trying again in %.1f s", why, seconds)
            with anyio.move_on_after(seconds):
                await signals.stop.wait()
        tasks.cancel_scope.cancel()


async def _open_and_run(app: Reliamq, work: Work, signals: _Signals) -> None:
    async with AsyncExitStack() as stack:
        if not await signals.let_open(stack.enter_async_context(app)):
            return
        # Imported code stays in memory: a garbage collector that looks through it again and again takes a fifth of a
        # busy relay's time (https://docs.python.org/3/library/gc.html#gc.freeze)
        gc.collect()
        gc.freeze()
        try:
            await work(signals.stop)
        finally:  # all deliveries are settled or released
            signals.tell_how_long()


class _Signals:
    """Ends the work at a signal: the first SIGTERM or SIGINT sets `stop`, and a SIGINT after it cancels `scope`."""

    def __init__(self, scope: anyio.CancelScope) -> None:
        self._scope, self.stop = scope, anyio.Event()
        self._stopping_since = 0.0
        self._opening: asyncio.Timeout | None = None

    def tell_how_long(self) -> None:
        """If a signal has ended the work, log how long that took."""
        if self.stop.is_set():
            logger.info("stopped after %.1f s", time.monotonic() - self._stopping_since)

    async def let_open(self, opening: Awaitable[object]) -> bool:
        """Await `opening`, which opens the application, or cancel it at a signal.  Return whether it is open."""
        try:
            # A timeout cancels only once.  A cancelled scope would also cancel the closing of what is open already
            async with asyncio.timeout(None) as self._opening:
                await opening
        except TimeoutError:
            if not self.stop.is_set():
                raise
            return False
        finally:
            self._opening = None
        return True

    async def listen(self, *, task_status: TaskStatus[None]) -> None:
        """Set `stop` at the first signal, and cancel `scope` at a SIGINT after it, until this task is cancelled."""
        with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            task_status.started()  # before this line a signal kills the process, and nothing may be open yet
            async for number in signals:
                if not self.stop.is_set():
                    self.stop.set()
                    self._stopping_since = time.monotonic()
                    logger.info("stopping: what runs may finish; the next SIGINT cancels it")
                    if self._opening is not None:
                        self._opening.reschedule(0)  # now
                # Not SIGTERM: systemd sends it to a worker and to its supervisor, which passes it on
                elif number == signal.SIGINT:
                    self._scope.cancel()
