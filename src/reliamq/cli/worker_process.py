"""A worker, relay or dashboard process of `reliamq run`: `python -m reliamq.cli.worker_process MODULE:APP`."""

from __future__ import annotations

import asyncio
import atexit
import logging
import math
import os
import resource
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial

import anyio
import typer

from reliamq.app import Internals, Reliamq
from reliamq.cli.application import InvalidApplication, import_shared_app, load_shared_app, log_to_stderr
from reliamq.cli.arguments import LogFormatOption, LogLevelOption
from reliamq.cli.garbage_collection import begin_startup, end_startup
from reliamq.cli.output.terminal import EXIT_ERROR, EXIT_TEMPFAIL, fail
from reliamq.cli.processes.gate import wait_at_gate
from reliamq.cli.processes.reports import reporting_to
from reliamq.cli.processes.ui_port import DASHBOARD_STOP_SECONDS, check_dashboard, inherited_socket
from reliamq.cli.processes.watchdog import ParentWatchdog
from reliamq.cli.runner import Work, run_async, serve
from reliamq.runtime.backoff import STABLE_SECONDS
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.ticks import aligned
from reliamq.telemetry.health import HEARTBEAT_SECONDS, LIVENESS_TIMEOUT
from reliamq.telemetry.registry import metrics_registry

THREAD_GRACE_SECONDS = 1.0

logger = logging.getLogger("reliamq.cli")


def main(
    target: str,
    supervisor: int = 0,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    reports: int | None = None,
    counts: bool = False,
    group: list[str] | None = None,
    topic: list[str] | None = None,
    relay: bool = False,
    listener: int | None = None,
    gate: int | None = None,
) -> None:
    """Run the handlers until a signal stops them. Exit code 75: a server that the application needs is unavailable.

    Args:
        target: The application, as `MODULE:APP`.
        supervisor: The supervisor's process id, or 0 without one. The worker stops if its parent is killed.
        log_level: As for `reliamq run`.
        log_format: As for `reliamq run`.
        reports: The file descriptor of the pipe for reports to the supervisor.
        counts: Include metrics in the reports.
        group: Run only the handlers of these consumer groups.
        topic: Run only the handlers of these topics.
        relay: Run the relay instead of the handlers.
        listener: The file descriptor of a socket, on which to serve the dashboard instead of running the handlers.
        gate: The file descriptor on which to wait for the supervisor, after importing the application.
    """
    begin_startup()
    dashboard_socket = None if listener is None else inherited_socket(listener)
    ParentWatchdog(supervisor or os.getppid(), kill_after=None if listener is None else DASHBOARD_STOP_SECONDS).start()

    if sys.platform == "linux":
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(ValueError, OSError):  # each group needs about five connections per topic
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    for descriptor in filter(None, (reports, gate)):
        os.set_inheritable(descriptor, False)

    app = _load(target, gate)
    log_to_stderr(target, log_level, log_format)
    if dashboard_socket is not None:
        from reliamq.cli.processes.ui_server import serve_dashboard  # it needs the extra

        check_dashboard(app.settings.ui, dashboard_socket.getsockname()[0])  # the settings may have changed
        end_startup()
        code = serve_dashboard(app, dashboard_socket)
        exit_despite_threads(code)
        raise typer.Exit(code)

    metrics_registry.enabled |= counts

    service: Work = partial(app.run_worker, groups=group or (), topics=topic or ())
    health = app.health
    role = "worker"
    advice = "; give the calls in handlers a timeout"
    if relay:
        from reliamq.cli.commands.relay import relay_health, run_relay  # loads SQLAlchemy, which a worker may not need

        Internals(app).set_relay_only()
        service = partial(run_relay, app)
        health = partial(relay_health, app)
        role = "relay"
        advice = ""

    code = 0
    started_at = math.inf

    async def work(stop: anyio.Event) -> None:
        nonlocal started_at
        started_at = time.monotonic()
        asyncio.get_running_loop().set_default_executor(NonBlockingExecutor())
        async with background_tasks(stop_if_not_live(stop)) if supervisor else nullcontext():
            await service(stop)

    async def stop_if_not_live(stop: anyio.Event) -> None:
        nonlocal code
        reasons = await _wait_until_not_live(app)
        logger.error("the %s stops so that it is restarted: %s%s", role, reasons, advice)
        code = 1
        stop.set()

    try:
        with nullcontext() if reports is None else reporting_to(reports, health):
            run_async(lambda: serve(app, work), unavailable=EXIT_TEMPFAIL, uvloop=app.settings.uvloop)
    except typer.Exit as failure:
        was_stable = time.monotonic() - started_at > STABLE_SECONDS  # then the configuration was valid at startup
        code = 1 if was_stable and failure.exit_code == EXIT_ERROR else failure.exit_code
    except Exception:
        logger.exception("the %s failed", role)
        code = 1

    exit_despite_threads(code)
    raise typer.Exit(code)


def _load(target: str, gate: int | None) -> Reliamq:
    if gate is None:
        return load_shared_app(target, is_server=True)

    try:
        try:
            return import_shared_app(target)
        finally:
            if not wait_at_gate(gate):
                raise typer.Exit(EXIT_ERROR)  # the supervisor has reported the cause
    except InvalidApplication as error:
        # The supervisor's import has succeeded, so this one has probably collided with it, and a restart will work
        fail(str(error), code=1)


async def _wait_until_not_live(app: Reliamq) -> str:
    """Wait until the application is not live although its event loop runs, and return the reasons."""
    while True:
        began = time.monotonic()
        await anyio.sleep(aligned(HEARTBEAT_SECONDS))

        # A blocked event loop is still reported just after it recovers, but that needs no restart
        was_blocked = time.monotonic() - began > LIVENESS_TIMEOUT / 4
        if not was_blocked and (reasons := app.health().not_live):
            return "; ".join(reasons)


class NonBlockingExecutor(ThreadPoolExecutor):
    """The executor for `asyncio.to_thread`. The event loop does not wait for its threads at shutdown."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=cancel_futures)


def exit_despite_threads(code: int) -> None:
    """Force the process to exit with `code` if a thread, such as a sync handler's, is still running in a second."""

    # Python joins such threads at exit, and they cannot be stopped. The handler's delivery has been released, and its
    # transaction, if any, ends with the process
    def force_exit() -> None:
        logger.warning("exiting while a sync handler or another function is still running in a thread")
        logging.shutdown()
        os._exit(code)

    timer = threading.Timer(THREAD_GRACE_SECONDS, force_exit)
    timer.daemon = True
    timer.start()
    atexit.register(timer.cancel)  # runs once all threads have finished


if __name__ == "__main__":
    typer.run(main)
