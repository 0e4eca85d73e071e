"""An address of this machine at which nobody listens, and nobody else can while the tests run."""

from __future__ import annotations

import socket

__all__ = ["NOWHERE"]


def _taken_port() -> int:
    taken = socket.socket()
    taken.bind(("127.0.0.1", 0))
    port = int(taken.getsockname()[1])
    taken.detach()  # it stays bound until the process ends
    return port


NOWHERE = f"127.0.0.1:{_taken_port()}"
