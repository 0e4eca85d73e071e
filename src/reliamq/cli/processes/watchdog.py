"""Stops a child process whose supervisor was killed, and so could not forward a signal."""

from __future__ import annotations

import os
import signal
import threading
import time

__all__ = ["ParentWatchdog"]

POLL_SECONDS = 1.0


class ParentWatchdog(threading.Thread):
    """Sends this process SIGTERM when its parent has died, also if that happened before the thread started.

    Args:
        parent: The process id of the parent.
        kill_after: How many seconds the graceful shutdown may take before the process is killed, or None for no limit.
    """

    def __init__(self, parent: int, *, kill_after: float | None = None) -> None:
        super().__init__(name="parent watchdog", daemon=True)
        self._parent = parent
        self.kill_after = kill_after

    def run(self) -> None:
        while os.getppid() == self._parent:
            time.sleep(POLL_SECONDS)

        os.kill(os.getpid(), signal.SIGTERM)
        if self.kill_after is not None:
            time.sleep(self.kill_after)
            os.kill(os.getpid(), signal.SIGKILL)
