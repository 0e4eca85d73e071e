"""A lock with which the processes of one machine take turns in writing to a broker's file.

SQLite lets one connection write at a time.  The others sleep and try again, so a connection that writes often can
starve them.  Processes that wait for this lock sleep in the kernel, which wakes them when the lock is free.  Only
reliamq's processes use the lock, on the file `<path>-lock`; SQLite's own lock keeps other programs off.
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
    """Lets one process at a time write to a broker's file.  Only one thread of each process may use it."""

    def __init__(self, path: str | None) -> None:
        self._path = None if path is None or fcntl is None else f"{path}-lock"
        self._file = -1
        _locks.add(self)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Wait for the lock without a time limit, and hold it inside the `with` block.

        Raises OSError if the lock's file cannot be made.
        """
        if self._path is None:
            yield
            return
        if self._file < 0:
            try:
                self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
            except PermissionError:  # another user made it, and may let this one only read it, which is enough
                self._file = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        file = self._file
        fcntl.flock(file, fcntl.LOCK_EX)  # ends with the process, too
        try:
            yield
        finally:
            if file == self._file:  # else it was closed meanwhile, which frees the lock
                fcntl.flock(file, fcntl.LOCK_UN)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)  # not deleted: another process may be about to lock it
        self._file = -1


def _close_all() -> None:
    for lock in list(_locks):
        lock.close()


_locks: weakref.WeakSet[WriteLock] = weakref.WeakSet()
if fcntl is not None:
    # A forked child shares its parent's lock, and would keep it after the parent's death.
    os.register_at_fork(after_in_child=_close_all)
