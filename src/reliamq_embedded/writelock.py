"""An inter-process lock that serializes writes to a broker's file.

SQLite allows one writer at a time. The others sleep and retry, so a busy writer can starve them. With this lock they
block in the kernel, which wakes them as soon as it is free. It is an `flock` on `<path>-lock`, which only reliamq uses;
SQLite's own lock still excludes other applications.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

try:
    import fcntl
except ImportError:  # Windows has only SQLite's own lock and its busy timeout
    fcntl = None  # type: ignore[assignment]

__all__ = ["WriteLock"]


class WriteLock:
    """Lets one process at a time write to a broker's file. Only one thread of each process may use it."""

    def __init__(self, path: str | None) -> None:
        self._path = None if path is None or fcntl is None else f"{path}-lock"
        self._file = -1
        _locks.add(self)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Hold the lock during the block, waiting for it without a timeout.

        Raises:
            OSError: The lock file cannot be created.
        """
        if self._path is None:
            yield
            return

        if self._file < 0:
            try:
                self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
            except PermissionError:  # another user created it; read access is enough for flock
                self._file = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)

        file = self._file
        fcntl.flock(file, fcntl.LOCK_EX)  # the kernel releases it if the process dies
        try:
            yield
        finally:
            if file == self._file:  # otherwise it was closed in the meantime, which released the lock
                fcntl.flock(file, fcntl.LOCK_UN)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)  # the file is not deleted, because another process may be about to lock it
        self._file = -1


def _close_all() -> None:
    for lock in list(_locks):
        lock.close()


_locks: weakref.WeakSet[WriteLock] = weakref.WeakSet()
if fcntl is not None:
    # A forked child inherits its parent's lock, and would keep holding it after the parent exits.
    os.register_at_fork(after_in_child=_close_all)
