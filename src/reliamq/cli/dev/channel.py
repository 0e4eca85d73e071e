"""The socket between the reloader and the application process.

The reloader sends the dashboard's password, which other users could read on a command line. The application process
sends reports, one per line.
"""

from __future__ import annotations

import json
import socket
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

__all__ = ["EXIT_REFUSED", "Imported", "Loaded", "ReportReader", "receive_password", "send_password", "send_report"]

EXIT_REFUSED = 78  # EX_CONFIG in sysexits.h
"""The exit code of an application process whose target or broker cannot be used with this command."""
MAX_BYTES = 1024


@dataclass(frozen=True, slots=True)
class Loaded:
    """Reports that the application was imported, and that its settings are valid.

    Attributes:
        stop_seconds: How long a graceful shutdown may take before the process counts as hung.
        uses_password: Whether the dashboard accepts the reloader's password.
    """

    stop_seconds: float
    uses_password: bool


@dataclass(frozen=True, slots=True)
class Imported:
    """Reports the user's source files that were imported since the previous report.

    Attributes:
        files: The modification time of each file in nanoseconds, by absolute path.
    """

    files: dict[str, int]


def send_password(channel: socket.socket, password: str) -> None:
    channel.sendall(password.encode())


def receive_password(channel: socket.socket) -> str:
    """Return the password, which was sent before this process started."""
    return channel.recv(MAX_BYTES).decode()


def send_report(channel: socket.socket, report: Loaded | Imported) -> None:
    with suppress(ConnectionError):  # the reloader has died, which stops this process
        channel.sendall(json.dumps(asdict(report)).encode() + b"\n")


class ReportReader:
    """Receives the reports of one application process. Create it just before the process starts.

    Attributes:
        loaded: The report that the application has loaded, once `read` has received it.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._buffer = b""
        self._started_at_ns = time.time_ns()
        self.loaded: Loaded | None = None

    def read(self) -> dict[Path, int]:
        """Receive the new reports without waiting. Return the imported files to watch, with modification times."""
        imported = {}
        for report in self._receive():
            if isinstance(report, Loaded):
                self.loaded = report
                continue

            for name, modified_at in report.files.items():
                # Watching a module that the application generates while it loads would cause endless reloads
                if self.loaded is not None or not self._started_at_ns <= modified_at <= time.time_ns():
                    imported[Path(name)] = modified_at
        return imported

    def close(self) -> None:
        self._channel.close()

    def _receive(self) -> list[Loaded | Imported]:
        with suppress(BlockingIOError, ConnectionResetError):  # reset: the process ended before it read the password
            while data := self._channel.recv(MAX_BYTES, socket.MSG_DONTWAIT):
                self._buffer += data

        *lines, self._buffer = self._buffer.split(b"\n")
        return [Imported(**fields) if "files" in fields else Loaded(**fields) for fields in map(json.loads, lines)]
