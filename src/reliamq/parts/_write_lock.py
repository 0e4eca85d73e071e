"""Queues the writers of a SQLite file in the kernel, with `flock` on the file `<path>-lock`.

SQLite's busy handler sleeps and polls, so a waiting writer wakes late, and a continuous writer can starve it. SQLite's
own lock still decides which connection writes, so other clients need not use the queue.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

try:
    import fcntl
except ImportError:  # Windows has only SQLite's own lock and its busy timeout
    fcntl = None  # type: ignore[assignment]

__all__ = ["WriteLock"]


class WriteLock:
    """One connection's place in the queue. Only one thread at a time may use it. The lock ends with its process.

    Args:
        path: The SQLite file. With None, the lock does nothing.
    """

    def __init__(self, path: str | None) -> None:
        self._path = None if path is None or fcntl is None else f"{path}-lock"
        self._file: _Descriptor | None = None
        self._waiter: threading.Thread | None = None
        self._is_requested = False

    @contextmanager
    def held(self) -> Iterator[None]:
        """Hold the lock during the block, waiting for it without a timeout.

        Raises:
            OSError: The lock file cannot be opened or locked.
        """
        if self._path is not None:
            fcntl.flock(self._open(self._path), fcntl.LOCK_EX)
            self._is_requested = True
        try:
            yield
        finally:
            self.release()

    def request(self, seconds: float) -> None:
        """Wait for the lock with a timeout. Granted or not, the request lasts until `release`, and can be repeated.

        Raises:
            OSError: The lock file cannot be opened or locked.
            RuntimeError: No thread can be started.
        """
        # Even a released request keeps its thread until it is granted. Behind a frozen process, they would accumulate
        if self._path is None or not self._join_waiter(seconds):
            return

        file = self._open(self._path)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._waiter = _start_waiter(file)
        self._is_requested = True
        self._join_waiter(seconds)

    def release(self) -> None:
        """Release the lock, or withdraw the request for it."""
        if self._waiter is not None:
            self.close()
        elif self._is_requested and self._file is not None and self._file.is_open:
            fcntl.flock(self._file.number, fcntl.LOCK_UN)
        self._is_requested = False

    def close(self) -> None:
        """Release the lock, and close the lock file until the next use."""
        if self._file is not None:
            self._file.close()  # the file is not deleted, because another process may be about to lock it
        self._is_requested = False

    def _open(self, path: str) -> int:
        if self._file is None or not self._file.is_open:
            try:
                self._file = _Descriptor(os.open(path, os.O_RDWR | os.O_CREAT, 0o666))
            except OSError:  # another user may own it. Except on NFS, read access is enough
                self._file = _Descriptor(os.open(path, os.O_RDONLY | os.O_CREAT, 0o666))
        return self._file.number

    def _join_waiter(self, seconds: float) -> bool:
        """Return False if a thread is still waiting for the lock after this time."""
        if self._waiter is not None:
            self._waiter.join(seconds)
            if not self._waiter.is_alive():
                self._waiter = None
        return self._waiter is None


def _start_waiter(file: int) -> threading.Thread:
    """Start a thread that ends when the file is locked, because `flock` has no timeout."""
    # The lock lasts until both descriptors are closed, so it is released immediately if the writer has stopped waiting
    duplicate = _Descriptor(os.dup(file))

    def wait() -> None:
        try:
            fcntl.flock(duplicate.number, fcntl.LOCK_EX)
        finally:
            duplicate.close()

    waiter = threading.Thread(target=wait, name="reliamq waits for SQLite", daemon=True)
    waiter.start()
    return waiter


class _Descriptor:
    """A file descriptor that is closed once: by `close`, when it is collected, or in the child after a fork."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.is_open = True
        self._finalizer = weakref.finalize(self, os.close, number)
        self._finalizer.atexit = False
        _descriptors.add(self)

    def close(self) -> None:
        self.is_open = False
        if self._finalizer.detach():  # calling the finalizer would do nothing while the interpreter exits
            os.close(self.number)


def _close_all() -> None:
    for descriptor in list(_descriptors):
        descriptor.close()


_descriptors: weakref.WeakSet[_Descriptor] = weakref.WeakSet()
if fcntl is not None:  # a forked child shares its parent's locks, and would hold them until it exits
    os.register_at_fork(after_in_child=_close_all)
