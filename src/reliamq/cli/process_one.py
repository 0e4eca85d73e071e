"""Lets SIGTERM end a command that runs as process 1, as in a container. Linux drops its unhandled signals."""

from __future__ import annotations

import os
import signal
import threading

__all__ = ["exit_on_sigterm"]


def exit_on_sigterm() -> None:
    """Give SIGTERM its default effect in process 1, until the command installs its own handler."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if os.getpid() == 1 and is_main_thread and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        # Not SystemExit, which an import can catch, and which waits for the application's threads
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
