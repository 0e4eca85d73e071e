"""Runs one worker: `python -m reliamq.cli.worker_process MODULE:APP`, which `reliamq run` starts."""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import logging
import math
import os
import resource
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import anyio
import typer

from reliamq.app import Reliamq
from reliamq.cli.application import load_shared_app, log_to_stderr
from reliamq.cli.arguments import LogFormatOption, LogLevelOption
from reliamq.cli.reports import reporting_to
from reliamq.cli.serving import STEADY_SECONDS, TRY_AGAIN, run_async, serve
from reliamq.cli.terminal import REFUSED
from reliamq.runtime.tasks import background_tasks
from reliamq.telemetry.health import BEAT_SECONDS, SILENT_SECONDS
from reliamq.telemetry.registry import tally

PR_SET_PDEATHSIG = 1
THREAD_SECONDS = 1.0

logger = logging.getLogger("reliamq.cli")


def main(
    target: str,
    supervisor: int = 0,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    reports: int | None = None,
    counts: bool = False,
) -> None:
    """Run the handlers until a signal stops them.  Exit code 75: broker or database cannot be reached yet; try again.

    supervisor: its process id; on Linux the worker stops when that process is killed.  0: there is no supervisor.
    reports: the descriptor of the pipe for reports to the supervisor.  counts: whether they have numbers for metrics.
    """
    if sys.platform == "linux":  # which then stops the worker when its supervisor is killed
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        if supervisor and os.getppid() != supervisor:  # it was killed before the line above
            return
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(ValueError, OSError):  # each group on a topic has some five connections
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    if reports is not None:
        os.set_inheritable(reports, False)
    app = load_shared_app(target)
    log_to_stderr(target, log_level, log_format)
    tally.wanted |= counts
    code, began = 0, math.inf

    async def work(stop: anyio.Event) -> None:
        nonlocal began
        began = time.monotonic()
        asyncio.get_running_loop().set_default_executor(_Threads())
        async with background_tasks(stop_if_not_live(stop)) if supervisor else nullcontext():
            await app.run_worker(stop)

    async def stop_if_not_live(stop: anyio.Event) -> None:
        nonlocal code
        reasons = await _wait_until_not_live(app)
        logger.error("the worker stops so that it is restarted: %s; give the calls in handlers a timeout", reasons)
        code = 1
        stop.set()

    try:
        with nullcontext() if reports is None else reporting_to(reports, app.health):
            run_async(lambda: serve(app, work), unavailable=TRY_AGAIN, uvloop=app.settings.uvloop)
    except typer.Exit as refused:
        ran_well = time.monotonic() - began > STEADY_SECONDS  # then the configuration was right when it started
        code = 1 if ran_well and refused.exit_code == REFUSED else refused.exit_code
    except Exception:
        logger.exception("the worker failed")
        code = 1
    _leave_threads_behind(code)
    raise typer.Exit(code)


async def _wait_until_not_live(app: Reliamq) -> str:
    """Wait until the application is not live although its event loop runs, and return the reasons."""
    while True:
        began = time.monotonic()
        await anyio.sleep(BEAT_SECONDS)

        # Just after the event loop was blocked, that is still reported, but needs no restart
        was_blocked = time.monotonic() - began > SILENT_SECONDS / 4
        if not was_blocked and (reasons := app.health().not_live):
            return "; ".join(reasons)


class _Threads(ThreadPoolExecutor):
    """The threads of `asyncio.to_thread`.  The event loop does not wait for them when it ends."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=cancel_futures)


def _leave_threads_behind(code: int) -> None:
    """End the process with the exit code `code` if a thread still runs in a second, for example in a handler."""

    # Python waits for such threads before it ends, and they cannot be stopped.  The handler's delivery was released,
    # and its transaction, if it has one, ends with the process
    def leave() -> None:
        logger.warning("ended while a plain handler, or another function, was still running in thread")
        logging.shutdown()
        os._exit(code)

    timer = threading.Timer(THREAD_SECONDS, leave)
    timer.daemon = True
    timer.start()
    atexit.register(timer.cancel)  # called when no thread is left


if __name__ == "__main__":
    typer.run(main)
