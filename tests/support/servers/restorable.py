"""Brokers that can be restored from a snapshot, for the fixture `restorable_broker`."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.servers.cluster import free_ports
from tests.support.servers.nats import run_nats
from tests.support.servers.postgresql import PORTS, run_postgresql

SHORT_TIMEOUT = "member_timeout_seconds=3"


def copy_folder(source: Path, target: Path) -> None:
    """Replace a folder with a copy of another, and preserve the owners of the files."""
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run([shutil.which("cp"), "-pR", str(source), str(target)], check=True)


@dataclass
class RestorableServer:
    """A server whose data directory is copied while it is stopped."""

    url: str
    data: Path
    stop: Callable[[], None]
    start: Callable[[], None]

    def __post_init__(self) -> None:
        self._snapshot = self.data.with_suffix(".snapshot")

    def snapshot(self) -> None:
        self._copy(self.data, self._snapshot)

    def restore(self) -> None:
        self._copy(self._snapshot, self.data)

    def _copy(self, source: Path, target: Path) -> None:
        self.stop()
        copy_folder(source, target)
        self.start()


@contextmanager
def run_restorable_nats(folder: Path) -> Iterator[RestorableServer]:
    with run_nats(folder) as server:
        yield RestorableServer(
            f"{server.url}&{SHORT_TIMEOUT}", server.process.folder / "data", server.process.stop, server.start
        )


@contextmanager
def run_restorable_postgresql(_: Path) -> Iterator[RestorableServer]:
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server:
        url = f"{server.url('postgres')}?{SHORT_TIMEOUT}"
        yield RestorableServer(url, server.data, server.process.stop, server.process.start)


class RestorableFile:
    """The embedded broker, with SQLite's online backup. Replacing the file itself is refused while it is in use."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "broker.db"
        self._snapshot = folder / "snapshot.db"
        self.url = f"embedded:///{self._path}"

    def snapshot(self) -> None:
        self._copy(self._path, self._snapshot)

    def restore(self) -> None:
        self._copy(self._snapshot, self._path)

    def _copy(self, source: Path, target: Path) -> None:
        with closing(sqlite3.connect(source)) as origin, closing(sqlite3.connect(target, timeout=30)) as copy:
            origin.backup(copy)


@contextmanager
def run_restorable_embedded(folder: Path) -> Iterator[RestorableFile]:
    yield RestorableFile(folder)
