"""Keeps one application process running, and replaces it when a file changes.

The old process exits before the new one starts, so no message is handled by old code after new code has run.
"""

from __future__ import annotations

import math
import os
import secrets
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from importlib.util import cache_from_source
from pathlib import Path

from dotenv import dotenv_values

from reliamq.cli.dev.channel import EXIT_REFUSED, ReportReader, send_password
from reliamq.cli.dev.port import answer_unavailable
from reliamq.cli.dev.sources import source_roots
from reliamq.cli.dev.watcher import Watcher
from reliamq.cli.output.terminal import EXIT_ERROR, print_notice
from reliamq.cli.processes.supervisor import SupervisedChild, Supervisor, describe_exit
from reliamq.runtime.text import visible
from reliamq.settings.errors import ENV_FILE

__all__ = ["Reloader"]

SLOW_STOP_SECONDS = 3.0
LOADING_STOP_SECONDS = 10.0
"""How long a process that has not loaded the application yet may take to stop."""


class Reloader(Supervisor):
    """Runs the application process until a signal stops it, or the application is refused at startup.

    Args:
        command: Starts the application process.
        listener: The dashboard's socket, if there is one.
    """

    _watcher: Watcher  # set by `_supervise`
    _reports: ReportReader  # of the latest process

    def __init__(self, command: Sequence[str], listener: socket.socket | None) -> None:
        self._child = SupervisedChild(command)
        super().__init__([self._child])
        self._listener = listener
        self._roots = source_roots()
        self._password = secrets.token_urlsafe(12)
        self._initial_env_file = _read_env_file()

        self._changed: set[Path] = set()  # since the last start
        self._has_loaded = False
        self._has_shown_password = False
        self._has_reported_stop = False
        self._has_reported_slow_stop = False

    def _supervise(self) -> None:
        with closing(Watcher(self._roots)) as self._watcher:
            print_notice(f"watching {', '.join(map(str, self._roots))} for changes; press Ctrl-C to stop")
            super()._supervise()

    def _start(self, child: SupervisedChild) -> None:
        _remove_bytecode(self._changed)
        self._changed.clear()
        self._has_reported_slow_stop = False

        channel, other_end = socket.socketpair()
        self._reports = ReportReader(channel)
        descriptors = {"channel": other_end.fileno()}
        if self._listener is not None:
            descriptors["listener"] = self._listener.fileno()

        with other_end:
            try:
                send_password(channel, self._password)
                child.spawn(self._environment(), descriptors)
            except OSError:
                channel.close()
                raise

    def _report_failed_start(self, child: SupervisedChild, error: OSError, delay: float) -> None:
        print_notice(f"the application cannot be started: {error}; retrying in {delay:.1f} s")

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

    def _wait(self) -> None:
        if self._child.process is not None:
            self._read_reports()
            self._check_stopping(self._child)
        elif self._listener is not None and time.monotonic() < self._child.start_at:  # during a reload, requests wait
            answer_unavailable(self._listener)

        if (changed := self._watcher.poll()) and not self._stop_level:
            self._reload(changed)

    def _reload(self, changed: Collection[Path]) -> None:
        if not self._changed:
            others = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
            print_notice(f"{visible(os.path.relpath(min(changed), self._roots[0]))}{others} changed; reloading")

        self._changed.update(changed)
        self._child.replace()

    def _read_reports(self) -> None:
        self._watcher.add_imported(self._reports.read())

        if (loaded := self._reports.loaded) is not None:
            self._has_loaded = True
            if loaded.uses_password and not self._has_shown_password:
                print_notice(f"to make changes, log in with your name and this password: {self._password}")
                self._has_shown_password = True

    def _check_stopping(self, child: SupervisedChild) -> None:
        """Report the progress of a shutdown, and kill the process if it takes too long."""
        if self._stop_level and not self._has_reported_stop:
            print_notice("stopping; press Ctrl-C again to cancel running handlers")
            self._has_reported_stop = True
        if child.stopping_since is None or child.is_killed:
            return

        loaded = self._reports.loaded
        seconds = time.monotonic() - child.stopping_since
        if seconds > (LOADING_STOP_SECONDS if loaded is None else loaded.stop_seconds):
            print_notice("the application does not stop, so it is killed; does an async handler block the event loop?")
            child.kill()
        elif seconds > SLOW_STOP_SECONDS and loaded is not None and not self._has_reported_slow_stop:
            print_notice("waiting for running handlers to finish; the setting worker.stop_deadline limits this")
            self._has_reported_slow_stop = True

    def _on_exit(self, child: SupervisedChild, pid: int, code: int) -> None:
        self._read_reports()
        self._reports.close()
        if self._stop_level or child.stopping_since is not None:
            return

        if code == EXIT_REFUSED and not self._has_loaded:
            self._abort()
        elif self._reports.loaded is None or code == EXIT_ERROR:
            child.start_at = math.inf
            print_notice("the application is not running; fix the error and save a file to reload")
        else:
            delay = child.back_off(child.uptime)
            print_notice(f"the application {describe_exit(code)}; restarting in {delay:.1f} s")


def _read_env_file() -> dict[str, str]:
    if not os.path.isfile(ENV_FILE):
        return {}

    try:
        values = dotenv_values(ENV_FILE, encoding="utf-8-sig")
    except OSError, UnicodeDecodeError:  # the application process reports this when it reads its settings
        return {}
    return {name: value for name, value in values.items() if value is not None}


def _remove_bytecode(files: Collection[Path]) -> None:
    """Delete cached bytecode, which Python would reuse after an edit of the same length within the same second."""
    for file in files:
        if file.suffix == ".py":
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # then we have written none
                os.unlink(cache_from_source(str(file)))
