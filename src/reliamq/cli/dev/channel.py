"""The socket between the reloader and the application process.

The reloader sends the dashboard's password, which other users could read on a command line. The application process
answers with `Loaded`. After that, it reads only to notice that the reloader has died.
"""

from __future__ import annotations

import json
import socket
from dataclasses import asdict, dataclass

__all__ = ["EXIT_REFUSED", "Loaded", "receive_loaded", "receive_password", "send_loaded", "send_password"]

EXIT_REFUSED = 78  # EX_CONFIG in sysexits.h
"""The exit code of an application process whose target or broker cannot be used with this command."""
MAX_BYTES = 1024


@dataclass(frozen=True, slots=True)
class Loaded:
    """Reports that the application was imported, and that its settings are valid.

    Attributes:
        stop_seconds: How long a graceful shutdown may take before the process counts as hung.
        uses_password: Whether the dashboard accepts the reloader's password.
    """

    stop_seconds: float
    uses_password: bool


def send_password(channel: socket.socket, password: str) -> None:
    channel.sendall(password.encode())


def receive_password(channel: socket.socket) -> str:
    """Return the password, which was sent before this process started."""
    return channel.recv(MAX_BYTES).decode()


def send_loaded(channel: socket.socket, loaded: Loaded) -> None:
    channel.sendall(json.dumps(asdict(loaded)).encode())


def receive_loaded(channel: socket.socket) -> Loaded | None:
    """Return the report without waiting, or None if there is none."""
    try:
        data = channel.recv(MAX_BYTES, socket.MSG_DONTWAIT)
    except (BlockingIOError, ConnectionResetError):  # reset: the process ended before it read the password
        return None
    return Loaded(**json.loads(data)) if data else None
