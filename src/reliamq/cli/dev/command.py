"""The arguments of `reliamq dev`."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from importlib.util import find_spec
from typing import Annotated

import typer

from reliamq.cli.arguments import LogLevelOption, Target
from reliamq.cli.output.terminal import fail
from reliamq.cli.processes.ui_port import DASHBOARD_MODULES

__all__ = ["dev"]

PROGRAM = ("-m", "reliamq.cli.dev.process")


def dev(
    target: Target,
    port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="Port of the dashboard. Default: 8400, or the next free port."),
    ] = None,
    no_ui: Annotated[bool, typer.Option("--no-ui", help="Do not serve the dashboard.")] = False,
    log_level: LogLevelOption = None,
) -> None:
    """Run the worker, the relay and the dashboard for development, and reload them when a file changes.

    Each message is logged in one line. After an error in the application, the command waits for the next change.

    The first SIGTERM or Ctrl-C lets running handlers finish, the second cancels them, and the third kills the process.
    """
    if no_ui and port is not None:
        fail("--port is the port of the dashboard, which --no-ui turns off; pass only one of them")
    for module in ("watchfiles", *(() if no_ui else DASHBOARD_MODULES)):
        if find_spec(module) is None:
            fail(f"this command needs the module '{module}'; run: pip install 'reliamq[standard]'")

    # Imported here, so that --help stays fast
    from reliamq.cli.dev.port import listen
    from reliamq.cli.dev.reloader import Reloader
    from reliamq.cli.processes.supervisor import worker_program

    command = [sys.executable, *worker_program.get(PROGRAM), target]
    if log_level is not None:
        command.append(f"--log-level={log_level}")

    with nullcontext() if no_ui else listen(port) as listener:
        raise typer.Exit(Reloader(command, listener).run())
