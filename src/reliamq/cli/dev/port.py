"""The dashboard's listening socket. The reloader owns it, so that the address stays the same across reloads."""

from __future__ import annotations

import socket
from contextlib import suppress

from reliamq.cli.processes import ui_port

__all__ = ["answer_unavailable", "listen"]

HOST = "127.0.0.1"
DEFAULT_PORTS = range(8400, 8420)
"""Tried in order, so that each of several services usually gets the same port as before."""
REQUEST_TIMEOUT_SECONDS = 0.2
MAX_REQUEST_BYTES = 65536
UNAVAILABLE = (
    b"HTTP/1.1 503 Service Unavailable\r\n"
    b"Content-Type: text/plain\r\n"
    b"Refresh: 2\r\n"
    b"Connection: close\r\n"
    b"\r\n"
    b"The application is not running. See the output of 'reliamq dev'.\n"
)


def listen(port: int | None) -> socket.socket:
    """Listen on loopback, and print the address. Without a port, use a free one. Exit with code 2 on failure."""
    return ui_port.listen(HOST, [*DEFAULT_PORTS, 0] if port is None else [port], "--port")


def answer_unavailable(listener: socket.socket) -> None:
    """Respond to one pending request with status 503, so that a browser does not hang while nothing is running."""
    with suppress(OSError):  # no request is pending, or its client is silent or gone
        connection, _ = listener.accept()
        with connection:
            connection.settimeout(REQUEST_TIMEOUT_SECONDS)
            connection.recv(MAX_REQUEST_BYTES)
            connection.sendall(UNAVAILABLE)
