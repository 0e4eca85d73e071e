"""Keeps one application process running, and replaces it when a file changes.

The old process exits before the new one starts, so no message is handled by old code after new code has run.
"""

from __future__ import annotations

import math
import os
import secrets
import signal
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from importlib.util import cache_from_source
from pathlib import Path
from types import FrameType

from dotenv import dotenv_values

from reliamq.cli.dev.channel import EXIT_REFUSED
from reliamq.cli.dev.child import Child
from reliamq.cli.dev.port import answer_unavailable
from reliamq.cli.dev.sources import source_roots
from reliamq.cli.dev.watcher import Watcher
from reliamq.cli.runner import RESTART_BACKOFF, STABLE_SECONDS
from reliamq.cli.terminal import EXIT_ERROR, print_notice
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.text import visible
from reliamq.settings.errors import ENV_FILE

__all__ = ["Reloader"]


class Reloader:
    """Runs the application process until a signal stops it.

    Args:
        command: Starts the application process.
        listener: The dashboard's socket, if there is one.
    """

    def __init__(self, command: Sequence[str], listener: socket.socket | None) -> None:
        self._command = command
        self._listener = listener
        self._roots = source_roots()
        self._password = secrets.token_urlsafe(12)
        self._initial_env_file = _read_env_file()
        self._backoff = RetryDelay(**RESTART_BACKOFF)

        self._child: Child | None = None
        self._start_at = 0.0  # on the monotonic clock; infinite while only a change can help
        self._changed: set[Path] = set()  # since the last start
        self._signals_received = 0
        self._has_loaded = False
        self._has_shown_password = False
        self._has_reported_stop = False
        self._is_refused = False

    def run(self) -> int:
        """Run until a signal arrives or the application is refused at startup. Return the exit code."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)

        with closing(Watcher(self._roots)) as watcher:
            print_notice(f"watching {', '.join(map(str, self._roots))} for changes; press Ctrl-C to stop")

            while self._child is not None or not (self._signals_received or self._is_refused):
                if self._child is not None:
                    self._check(self._child, watcher)
                elif time.monotonic() >= self._start_at:
                    self._start()
                elif self._listener is not None:
                    answer_unavailable(self._listener)

                if (changed := watcher.poll()) and not self._signals_received:
                    self._reload(changed)

        return EXIT_ERROR if self._is_refused else 0

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._signals_received += 1

    def _start(self) -> None:
        _remove_bytecode(self._changed)
        self._changed.clear()
        self._child = Child(self._command, self._environment(), self._listener, self._password)

    def _environment(self) -> dict[str, str]:
        """Return the environment of a new process, in which variables that came from `.env` follow that file."""
        # `manage.py` or the shell may have loaded the file into this process, and variables take precedence over it
        environment = {"PYTHONUNBUFFERED": "1", **os.environ}
        current = _read_env_file()

        for name, value in self._initial_env_file.items():
            if environment.get(name) == value:
                del environment[name]
                if name in current:
                    environment[name] = current[name]
        return environment

    def _reload(self, changed: Collection[Path]) -> None:
        if not self._changed:
            others = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
            print_notice(f"{visible(os.path.relpath(min(changed), self._roots[0]))}{others} changed; reloading")

        self._changed.update(changed)
        self._start_at = 0.0
        self._backoff.reset()
        if self._child is not None:
            self._child.stop()

    def _check(self, child: Child, watcher: Watcher) -> None:
        """Forward signals to the process, and handle its reports and its exit."""
        if self._signals_received and not self._has_reported_stop:
            print_notice("stopping; press Ctrl-C again to cancel running handlers")
            self._has_reported_stop = True

        child.stop(self._signals_received)
        code = child.poll()
        watcher.add_imported(child.take_imported())

        if child.loaded is not None:
            self._has_loaded = True
            if child.loaded.uses_password and not self._has_shown_password:
                print_notice(f"to make changes, log in with your name and this password: {self._password}")
                self._has_shown_password = True

        if code is not None:
            self._child = None
            if not child.is_stopping:
                self._on_unexpected_exit(child, code)

    def _on_unexpected_exit(self, child: Child, code: int) -> None:
        if code == EXIT_REFUSED and not self._has_loaded:
            self._is_refused = True
        elif child.loaded is None or code == EXIT_ERROR:
            self._start_at = math.inf
            print_notice("the application is not running; fix the error and save a file to reload")
        else:
            if time.monotonic() - child.started_at > STABLE_SECONDS:
                self._backoff.reset()
            delay = self._backoff.longer()
            self._start_at = time.monotonic() + delay

            cause = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            print_notice(f"the application {cause}; restarting in {delay:.1f} s")


def _read_env_file() -> dict[str, str]:
    if not os.path.isfile(ENV_FILE):
        return {}

    try:
        values = dotenv_values(ENV_FILE, encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError):  # the application process reports this when it reads its settings
        return {}
    return {name: value for name, value in values.items() if value is not None}


def _remove_bytecode(files: Collection[Path]) -> None:
    """Delete cached bytecode, which Python would reuse after an edit of the same length within the same second."""
    for file in files:
        if file.suffix == ".py":
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # then we have written none
                os.unlink(cache_from_source(str(file)))
