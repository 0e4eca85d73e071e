"""Port reservations that all test runs of a user share: a POSIX lock on one byte of a file for each port.

The operating system releases the locks of a process when it ends, even if it is killed.
"""

from __future__ import annotations

import fcntl
import os
import threading
from functools import cache

from tests.support.installing import CACHE

__all__ = ["reserve_port"]

_mutex = threading.Lock()
_reserved: set[int] = set()  # a POSIX lock does not exclude the process that holds it


@cache
def _lock_file() -> int:
    """Return a descriptor that stays open, because closing it would release all locks of this process."""
    CACHE.mkdir(parents=True, exist_ok=True)
    return os.open(CACHE / "ports.lock", os.O_RDWR | os.O_CREAT, 0o666)


def reserve_port(port: int) -> bool:
    """Reserve a port until this process ends. Return False if any process has reserved it already."""
    with _mutex:
        if port in _reserved:
            return False

        descriptor = _lock_file()
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
        except BlockingIOError, PermissionError:
            return False

        _reserved.add(port)
        return True
