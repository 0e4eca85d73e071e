"""`reliamq ui`: serves the dashboard."""

from __future__ import annotations

import secrets
import signal
import socket
from typing import Annotated

import typer
from pydantic import SecretStr

from reliamq.cli.application import load_shared_app, log_to_stderr
from reliamq.cli.arguments import LogFormatOption, LogLevelOption, Target
from reliamq.cli.terminal import fail, print_notice
from reliamq.runtime.addresses import is_loopback
from reliamq.settings import UiSettings
from reliamq.spi import MissingExtra

__all__ = ["ui"]

SHUTDOWN_TIMEOUT_SECONDS = 5
"""How long shutdown waits for open requests. Jobs are cancelled only after that."""


def ui(
    target: Target,
    host: Annotated[str, typer.Option(help="Address to listen on. Any but loopback requires a login.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on; 0 picks a free one.")] = 8400,
    read_only: Annotated[bool, typer.Option("--read-only", help="Disable all changes, for every user.")] = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> None:
    """Serve the dashboard, until SIGTERM or Ctrl-C. Its credentials are in the [ui] section of the settings."""
    try:
        import uvicorn

        from reliamq.cli.ui_server import server_config
        from reliamq.ui import Page
        from reliamq.ui.access import NO_LOGIN
    except (ModuleNotFoundError, MissingExtra):
        fail("the dashboard needs an extra; run: pip install 'reliamq[ui]'")

    app = load_shared_app(target, is_server=True)
    log_to_stderr(target, log_level, log_format)
    settings = app.settings.ui.model_copy(update={"read_only": read_only or app.settings.ui.read_only})
    if not settings.has_login and not is_loopback(host):
        fail(f"other machines could reach the dashboard on {host}, and it has no login; {NO_LOGIN}")

    with _listen(host, port) as listener:
        page = Page(app, _with_generated_password(settings), open_on_loopback=not settings.has_login)
        server = uvicorn.Server(server_config(page, shutdown_seconds=SHUTDOWN_TIMEOUT_SECONDS))

        for number in (signal.SIGINT, signal.SIGTERM):  # uvicorn raises the signal again after its graceful shutdown
            signal.signal(number, server.handle_exit)
        server.run([listener])

    raise typer.Exit(0 if server.started else 1)


def _listen(host: str, port: int) -> socket.socket:
    is_ipv6 = ":" in host
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if is_ipv6 else socket.AF_INET)
    except OSError as error:
        fail(f"the dashboard cannot listen on {host}:{port}: {error.strerror}; choose another --host or --port")

    url_host = f"[{host}]" if is_ipv6 else host
    print_notice(f"the dashboard is at http://{url_host}:{listener.getsockname()[1]}/")
    return listener


def _with_generated_password(settings: UiSettings) -> UiSettings:
    """Generate a password for this run if no login is set, because other local users can reach the dashboard."""
    if settings.has_login or settings.read_only:
        return settings

    password = secrets.token_urlsafe(12)
    print_notice(f"to make changes, log in with your name and this password: {password}")
    return settings.model_copy(update={"password": SecretStr(password)})
