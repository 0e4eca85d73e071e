"""A server that is a child of the test process. If the tests run as root, it can run as an unprivileged user."""

from __future__ import annotations

import os
import pwd
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.run import register_server
from tests.support.selection import require_tier
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

__all__ = ["ShortLived", "as_user", "serve", "user_for"]

UNPRIVILEGED = "nobody"


def user_for(folder: Path) -> int | None:
    """As root, give the folder to an unprivileged user and return that user's id. Otherwise return None."""
    if os.geteuid() != 0:
        return None
    entry = pwd.getpwnam(UNPRIVILEGED)
    os.chown(folder, entry.pw_uid, entry.pw_gid)
    return entry.pw_uid


def as_user(user: int | None) -> dict[str, Any]:
    """Return the options of a subprocess that runs as this user."""
    if user is None:
        return {}
    return {"user": user, "group": pwd.getpwuid(user).pw_gid, "extra_groups": []}


class ShortLived:
    """A server's process.

    Args:
        name: Identifies the server in errors.
        command: The program and its arguments.
        folder: Its working directory, with the file `log`.
        user: The result of `user_for`.
        is_ready: Returns whether a client can connect.
        stop: The signal for a clean shutdown.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str | Path],
        folder: Path,
        user: int | None,
        is_ready: Callable[[], bool],
        stop: int,
    ) -> None:
        self._name = name
        self._command = command
        self._folder = folder
        self._user = user
        self._is_ready = is_ready
        self._stop = stop
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def start(self) -> None:
        """Start the server unless it is running, and wait until it is ready."""
        require_tier("test", "a server")
        log = self._folder / "log"
        wait_until(self._try_to_start, describe=lambda: f"{self._name} did not start:\n{log.read_text()[-4000:]}")

    def kill(self) -> None:
        """Send SIGKILL, and wait for the exit."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Shut the server down cleanly."""
        self._end(self._stop)

    def _try_to_start(self) -> bool:
        # A server exits at once while the children of its killed predecessor still use the data directory.
        if self._process is None or self._process.poll() is not None:
            with open(self._folder / "log", "ab") as log:
                self._process = subprocess.Popen(
                    self._command,
                    **as_user(self._user),
                    cwd=self._folder,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,  # Ctrl+C interrupts the tests, which then stop the server
                )
            register_server(self._process.pid)
        return self._is_ready()

    def _end(self, number: int) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            self._process.wait(TIMEOUT_SECONDS)
            self._process = None


@contextmanager
def serve(
    name: str, command: Sequence[str | Path], folder: Path, user: int | None, is_ready: Callable[[], bool], stop: int
) -> Iterator[ShortLived]:
    """Run a `ShortLived` server until the block ends."""
    server = ShortLived(name, command, folder, user, is_ready, stop)
    try:
        server.start()
        yield server
    finally:
        server.stop()
