"""The dashboard's server, which `reliamq ui`, `reliamq dev` and the option `--ui` share."""

from __future__ import annotations

import secrets
import signal
import socket
from typing import Literal

import uvicorn
from pydantic import SecretStr

from reliamq.app import Reliamq
from reliamq.cli.output.terminal import print_notice
from reliamq.settings import UiSettings
from reliamq.ui import Page

__all__ = ["create_page", "needs_password", "serve_dashboard", "server_config"]

SHUTDOWN_TIMEOUT_SECONDS = 5
"""How long shutdown waits for open requests. Jobs are cancelled only after that."""


def serve_dashboard(app: Reliamq, listener: socket.socket, *, read_only: bool = False) -> int:
    """Serve the dashboard until SIGTERM or SIGINT, and return the exit code."""
    settings = app.settings.ui.model_copy(update={"read_only": read_only or app.settings.ui.read_only})
    password = secrets.token_urlsafe(12)
    page = create_page(app, settings, password)
    server = uvicorn.Server(server_config(page, shutdown_seconds=SHUTDOWN_TIMEOUT_SECONDS))

    for number in (signal.SIGINT, signal.SIGTERM):  # uvicorn raises the signal again after its graceful shutdown
        signal.signal(number, server.handle_exit)
    if needs_password(settings):
        print_notice(f"to make changes, log in with your name and this password: {password}")

    server.run([listener])
    return 0 if server.started else 1


def needs_password(settings: UiSettings) -> bool:
    """Return whether changes need a generated password, because other local users can reach the dashboard."""
    return not settings.has_login and not settings.read_only


def create_page(app: Reliamq, settings: UiSettings, password: str) -> Page:
    """Return the dashboard. Without a configured login, local users can read it, and `password` permits changes."""
    generated = {"password": SecretStr(password)} if needs_password(settings) else {}
    return Page(app, settings.model_copy(update=generated), open_on_loopback=not settings.has_login)


def server_config(page: Page, *, shutdown_seconds: int, lifespan: Literal["auto", "off"] = "auto") -> uvicorn.Config:
    """Return uvicorn's configuration. `shutdown_seconds` is how long a shutdown waits for open requests."""
    return uvicorn.Config(
        page,
        lifespan=lifespan,
        log_config=None,
        access_log=False,
        proxy_headers=False,  # the user header is trusted by the proxy's own address, not by the client's
        server_header=False,
        timeout_graceful_shutdown=shutdown_seconds,
    )
