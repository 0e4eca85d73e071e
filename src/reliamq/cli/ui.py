"""`reliamq ui`: serves the operators' page."""

from __future__ import annotations

import secrets
import signal
import socket
from typing import Annotated

import typer
from pydantic import SecretStr

from reliamq.cli.application import load_shared_app, log_to_stderr
from reliamq.cli.arguments import LogFormatOption, LogLevelOption, Target
from reliamq.cli.terminal import refuse, say
from reliamq.settings import UiSettings
from reliamq.spi import MissingExtra

__all__ = ["ui"]

STOP_SECONDS = 5
"""How long a stop waits for open requests.  Jobs are cancelled only after that."""


def ui(
    target: Target,
    host: Annotated[str, typer.Option(help="The address to listen on.  Any but loopback needs a login.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="0: any free one.")] = 8400,
    read_only: Annotated[bool, typer.Option("--read-only", help="Let nobody change anything.")] = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> None:
    """Serve the operators' page, until SIGTERM or Ctrl-C.  The section [ui] of the settings has its logins."""
    try:
        import uvicorn

        from reliamq.ui import Page
        from reliamq.ui.access import NO_LOGIN, is_loopback
    except (ModuleNotFoundError, MissingExtra):
        refuse("the page needs an extra; run: pip install 'reliamq[ui]'")
    app = load_shared_app(target)
    log_to_stderr(target, log_level, log_format)
    settings = app.settings.ui.model_copy(update={"read_only": read_only or app.settings.ui.read_only})
    if not settings.has_login and not is_loopback(host):
        refuse(f"others could reach the page on {host}, and it has no login; {NO_LOGIN}")
    with _listening(host, port) as listener:
        page = Page(app, _with_a_password(settings), open_on_loopback=not settings.has_login)
        # The proxy's own address decides whether its header counts, so that must not be replaced
        config = uvicorn.Config(page, log_config=None, access_log=False, proxy_headers=False, server_header=False)
        config.timeout_graceful_shutdown = STOP_SECONDS
        server = uvicorn.Server(config)
        for number in (signal.SIGINT, signal.SIGTERM):  # after its clean stop, uvicorn sends the signal once more
            signal.signal(number, server.handle_exit)
        server.run([listener])
    raise typer.Exit(0 if server.started else 1)


def _listening(host: str, port: int) -> socket.socket:
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        refuse(f"the page cannot listen on {host}:{port}: {error.strerror}; choose another with --host or --port")
    say(f"the page is at http://{f'[{host}]' if ':' in host else host}:{listener.getsockname()[1]}/")
    return listener


def _with_a_password(settings: UiSettings) -> UiSettings:
    """Make up a password for this run if there is no login, because other users of this machine can reach the page."""
    if settings.has_login or settings.read_only:
        return settings
    password = secrets.token_urlsafe(12)
    say(f"to change anything, sign in there with your name and this password: {password}")
    return settings.model_copy(update={"password": SecretStr(password)})
