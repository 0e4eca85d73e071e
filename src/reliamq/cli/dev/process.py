"""The application process that `reliamq dev` starts: `python -m reliamq.cli.dev.process MODULE:APP`."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from importlib.util import find_spec
from typing import Annotated

import anyio
import typer

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.cli.application import exiting_if_invalid, find_memory_broker, load_app, log_to_stderr
from reliamq.cli.arguments import LogLevelOption
from reliamq.cli.dev.channel import EXIT_REFUSED, Loaded, receive_password, send_report
from reliamq.cli.dev.history import run_with_history
from reliamq.cli.dev.imports import ImportReporter
from reliamq.cli.dev.message_log import MessageLog
from reliamq.cli.dev.production import ProductionDatabase, refuse_production_database
from reliamq.cli.output.errors import describe_transient_error
from reliamq.cli.output.terminal import EXIT_ERROR, fail, print_notice
from reliamq.cli.processes.ui_port import inherited_socket
from reliamq.cli.processes.watchdog import ParentWatchdog
from reliamq.cli.runner import run_async, serve
from reliamq.cli.worker_process import NonBlockingExecutor, exit_despite_threads
from reliamq.runtime.errors import summarize_error
from reliamq.settings.app_path import is_app_path

CHECK_TIMEOUT_SECONDS = 10.0
STOP_MARGIN_SECONDS = 15.0
"""The time that a shutdown gets after `worker.stop_deadline`, to settle messages and close connections."""

logger = logging.getLogger("reliamq.cli")


def main(
    target: str,
    supervisor: Annotated[int, typer.Option()],
    channel: Annotated[int, typer.Option()],
    listener: int | None = None,
    log_level: LogLevelOption = None,
) -> None:
    """Run the worker, the relay and the dashboard until a signal stops them.

    Args:
        target: The application, as `MODULE:APP`.
        supervisor: The reloader's process id.
        channel: The file descriptor of the socket to the reloader.
        listener: The file descriptor of the dashboard's socket, if there is one.
        log_level: As for `reliamq dev`.
    """
    reloader = inherited_socket(channel)
    dashboard_socket = None if listener is None else inherited_socket(listener)
    password = receive_password(reloader)
    watchdog = ParentWatchdog(supervisor, kill_after=STOP_MARGIN_SECONDS)
    watchdog.start()

    imports = ImportReporter(reloader)
    with imports.reporting():
        app = _load(target)

    Internals(app).set_development()
    is_checked = _check_database(app)

    log_to_stderr(target, log_level, None)
    for handler in logging.getLogger().handlers:
        if type(handler) is logging.StreamHandler:  # the terminal; log files stay complete
            handler.addFilter(_adds_information)
    Internals(app).add_extension(MessageLog(app))

    serving: AbstractAsyncContextManager[None] = nullcontext()
    uses_password = False
    if dashboard_socket is not None:
        from reliamq.cli.dev.dashboard import serving_dashboard  # these need the extra
        from reliamq.cli.processes.ui_server import needs_password

        serving = serving_dashboard(app, dashboard_socket, password)
        uses_password = needs_password(app.settings.ui)

    stop_seconds = app.settings.worker.stop_deadline.total_seconds() + STOP_MARGIN_SECONDS
    watchdog.kill_after = stop_seconds
    send_report(reloader, Loaded(stop_seconds, uses_password))
    imports.start()

    code = _run(app, serving, is_checked)
    exit_despite_threads(code)
    raise typer.Exit(code)


def _adds_information(record: logging.LogRecord) -> bool:
    """Return False for a log record that only repeats a line of `MessageLog` or of the reloader."""
    if (record.name, record.module) == ("reliamq.consuming", "failure_log") and record.funcName == "write":
        return record.levelno > logging.WARNING or bool(record.exc_info or record.exc_text)
    return (record.name, record.module, record.levelno) != ("reliamq.cli", "runner", logging.INFO)


def _load(target: str) -> Reliamq:
    """Import the application and check its settings. On failure, print the cause and exit."""
    try:
        app = load_app(target)
    except typer.Exit:
        if _is_mistyped(target):
            raise typer.Exit(EXIT_REFUSED) from None
        raise

    with exiting_if_invalid():
        url = find_memory_broker(app)
    if url is not None:
        fail(
            f"{url} keeps its messages in memory, so every reload would lose them; "
            "use embedded:///broker.db or a networked broker",
            EXIT_REFUSED,
        )
    return app


def _check_database(app: Reliamq) -> bool:
    """Exit if production uses the database. Return False if that cannot be checked before the application opens."""
    if app.tenants is not None:  # the function that lists them may depend on the lifespan, and on its event loop
        return False

    try:
        asyncio.run(asyncio.wait_for(refuse_production_database(app), CHECK_TIMEOUT_SECONDS))
    except ProductionDatabase as error:
        fail(str(error), EXIT_REFUSED)
    except Exception as error:  # the startup meets the same error, and reports it
        logger.debug("cannot check the database yet: %s", summarize_error(error))
        return False
    return True


def _is_mistyped(target: str) -> bool:
    """Return whether the target is malformed or its package is missing, so that editing a file will not help."""
    module = target.partition(":")[0]
    return not is_app_path(target) or module.endswith(".py") or find_spec(module.partition(".")[0]) is None


def _run(app: Reliamq, dashboard: AbstractAsyncContextManager[None], is_checked: bool) -> int:
    """Run the application, and return the exit code."""

    async def serve_all() -> None:
        asyncio.get_running_loop().set_default_executor(NonBlockingExecutor())
        async with dashboard:  # it also runs while the broker is down
            await run_with_history(app, partial(serve, app, partial(_work, app, is_checked), describe_transient_error))

    try:
        run_async(serve_all, uvloop=app.settings.uvloop)
    except typer.Exit as failure:
        return failure.exit_code
    except KeyboardInterrupt:  # the second signal arrived after the worker had stopped
        return 0
    except Exception:
        logger.exception("the application failed")
        return EXIT_ERROR
    return 0


async def _work(app: Reliamq, is_checked: bool, stop: anyio.Event) -> None:
    if not is_checked:
        await refuse_production_database(app)

    has_outbox = databases_of(app).has_outbox
    worker = "the worker" if app.handlers else "no worker (the application has no handlers)"
    relay = "the relay" if has_outbox else "no relay (the application has no database)"
    print_notice(f"running {worker} and {relay}")

    async with anyio.create_task_group() as tasks:
        if app.handlers:
            tasks.start_soon(app.run_worker, stop)
        if has_outbox:
            tasks.start_soon(app.run_relay, stop)
        await stop.wait()


if __name__ == "__main__":
    typer.run(main)
