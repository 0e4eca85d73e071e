"""`reliamq ui`: serves the dashboard."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.cli.application import load_shared_app, log_to_stderr
from reliamq.cli.arguments import LogFormatOption, LogLevelOption, Target
from reliamq.cli.processes.ui_port import check_dashboard, listen

__all__ = ["ui"]


def ui(
    target: Target,
    host: Annotated[str, typer.Option(help="Address to listen on. Any but loopback requires a login.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on; 0 picks a free one.")] = 8400,
    read_only: Annotated[bool, typer.Option("--read-only", help="Disable all changes, for every user.")] = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> None:
    """Serve the dashboard, until SIGTERM or Ctrl-C. Its credentials are in the [ui] section of the settings."""
    app = load_shared_app(target, is_server=True)
    log_to_stderr(target, log_level, log_format)
    check_dashboard(app.settings.ui, host)

    from reliamq.cli.processes.ui_server import serve_dashboard  # it needs the extra

    with listen(host, [port], "--host or --port") as listener:
        raise typer.Exit(serve_dashboard(app, listener, read_only=read_only))
