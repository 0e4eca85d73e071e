"""Starts and stops one application process on behalf of the reloader."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from reliamq.cli.dev.channel import Loaded, ReportReader, send_password
from reliamq.cli.supervisor import ESCALATION
from reliamq.cli.terminal import print_notice

__all__ = ["Child"]

SLOW_STOP_SECONDS = 3.0
LOADING_STOP_SECONDS = 10.0
"""How long a process that has not loaded the application yet may take to stop."""


class Child:
    """A running application process.

    Args:
        command: Starts the process.
        environment: Its environment variables.
        listener: The dashboard's socket, if there is one.
        password: The dashboard's password, in case the settings have no login.

    Attributes:
        loaded: The report of the process, once `poll` has received it.
        started_at: When the process was started, on the monotonic clock.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], listener: socket.socket | None, password: str
    ) -> None:
        self.loaded: Loaded | None = None
        self.started_at = time.monotonic()
        self._started_at_ns = time.time_ns()
        self._imported: dict[Path, int] = {}
        self._signals_sent = 0
        self._stopping_since = 0.0
        self._has_reported_slow_stop = False

        self._channel, other_end = socket.socketpair()
        self._reports = ReportReader(self._channel)
        with other_end:
            send_password(self._channel, password)
            descriptors = {"--channel": other_end.fileno()}
            if listener is not None:
                descriptors["--listener"] = listener.fileno()

            # With a new session, Ctrl-C in the terminal reaches only the reloader, which forwards it once
            self._process = subprocess.Popen(  # noqa: S603  # our own program
                [*command, *(f"{option}={number}" for option, number in descriptors.items())],
                env=environment,
                pass_fds=list(descriptors.values()),
                start_new_session=True,
            )

    @property
    def is_stopping(self) -> bool:
        """True once `stop` has been called."""
        return self._signals_sent > 0

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs. Kill the process if it takes too long to stop."""
        code = self._process.poll()
        for report in self._reports.read():
            if isinstance(report, Loaded):
                self.loaded = report
            else:
                self._add_imported(report.files)

        if code is not None:
            self._channel.close()
        elif 0 < self._signals_sent < len(ESCALATION):
            self._check_stop_duration()
        return code

    def take_imported(self) -> dict[Path, int]:
        """Return the imported files that `poll` has received since the last call, with their modification times."""
        imported = self._imported
        self._imported = {}
        return imported

    def stop(self, level: int = 1) -> None:
        """Send the next signal unless `level` is reached: 1 lets handlers finish, 2 cancels them, and 3 kills."""
        if self._signals_sent >= min(level, len(ESCALATION)):
            return

        if not self.is_stopping:
            self._stopping_since = time.monotonic()
        self._process.send_signal(ESCALATION[self._signals_sent])
        self._signals_sent += 1

    def _add_imported(self, files: Mapping[str, int]) -> None:
        for name, modified_at in files.items():
            # Watching a module that the application generates while it loads would cause endless reloads
            if self.loaded is not None or not self._started_at_ns <= modified_at <= time.time_ns():
                self._imported[Path(name)] = modified_at

    def _check_stop_duration(self) -> None:
        seconds = time.monotonic() - self._stopping_since
        if seconds > (LOADING_STOP_SECONDS if self.loaded is None else self.loaded.stop_seconds):
            print_notice("the application does not stop, so it is killed; does an async handler block the event loop?")
            self._process.kill()
            self._signals_sent = len(ESCALATION)
        elif seconds > SLOW_STOP_SECONDS and self.loaded is not None and not self._has_reported_slow_stop:
            print_notice("waiting for running handlers to finish; the setting worker.stop_deadline limits this")
            self._has_reported_slow_stop = True
