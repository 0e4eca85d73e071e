"""The dashboard's listening socket. A supervisor can own it, so that it stays open while the dashboard restarts."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING

from reliamq.cli.output.terminal import fail, print_notice
from reliamq.runtime.addresses import is_loopback

if TYPE_CHECKING:
    from reliamq.settings import UiSettings

__all__ = ["DASHBOARD_MODULES", "DASHBOARD_STOP_SECONDS", "check_dashboard", "inherited_socket", "listen"]

DASHBOARD_MODULES = ("jinja2", "starlette", "uvicorn")
DASHBOARD_STOP_SECONDS = 30.0
"""A supervised dashboard that has not finished its requests and cancelled its jobs in this time is killed."""


def check_dashboard(settings: UiSettings, host: str) -> None:
    """Exit with code 2 if the extra is missing, or if other machines could reach a dashboard without a login."""
    if any(find_spec(module) is None for module in DASHBOARD_MODULES):
        fail("the dashboard needs an extra; run: pip install 'reliamq[ui]'")

    if not settings.has_login and not is_loopback(host):
        from reliamq.ui.access import NO_LOGIN

        fail(f"other machines could reach the dashboard on {host}, and it has no login; {NO_LOGIN}")


def listen(host: str, ports: Sequence[int], option: str) -> socket.socket:
    """Listen on the first free port, and print the URL. On failure, name `option` and exit with code 2."""
    is_ipv6 = ":" in host
    url_host = f"[{host}]" if is_ipv6 else host
    port, *other_ports = ports
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if is_ipv6 else socket.AF_INET)
    except (OSError, TypeError) as error:  # a TypeError means that the host name has invalid characters
        is_in_use = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
        if is_in_use and other_ports:
            return listen(host, other_ports, option)

        reason = "the port is in use" if is_in_use else error
        fail(f"the dashboard cannot listen on {url_host}:{port}: {reason}; choose another {option}")

    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a response is sent in two writes
    listener.setblocking(False)
    print_notice(f"the dashboard is at http://{url_host}:{listener.getsockname()[1]}/")
    return listener


def inherited_socket(descriptor: int) -> socket.socket:
    """Return a socket of the supervisor. Programs that the application starts do not inherit it."""
    inherited = socket.socket(fileno=descriptor)
    inherited.set_inheritable(False)
    return inherited
