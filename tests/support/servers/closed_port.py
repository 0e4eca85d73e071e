"""A loopback address that refuses connections. Its port is bound, so that no server can take it."""

from __future__ import annotations

import socket

__all__ = ["CLOSED_ADDRESS"]


def _taken_port() -> int:
    taken = socket.socket()
    taken.bind(("127.0.0.1", 0))
    port = int(taken.getsockname()[1])
    taken.detach()  # it stays bound until the process ends
    return port


CLOSED_ADDRESS = f"127.0.0.1:{_taken_port()}"
