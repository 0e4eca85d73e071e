"""A private Redis or Valkey server whose data can be saved, restored and wiped."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.servers.own_redis import OwnServer
from tests.support.servers.process import wait_for_servers
from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["RestorableRedis", "run_restorable_redis"]


class RestorableRedis:
    """A single server without replicas, so applications must set `durability` to `fsynced`."""

    def __init__(self, folder: Path, kind: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.server = OwnServer(folder / "server", kind)
        self._data = folder / "server" / "appendonlydir"
        self._snapshot = folder / "snapshot"
        self.url = f"redis://127.0.0.1:{self.server.port}?replicas=0&member_timeout_seconds=3"

    def snapshot(self) -> None:
        """Save the data. Clients stay connected."""
        shutil.rmtree(self._snapshot, ignore_errors=True)

        self.server.process.pause()
        try:
            shutil.copytree(self._data, self._snapshot)
        finally:
            self.server.process.resume()

    def restore(self) -> None:
        """Restart the server with the data of the last snapshot."""
        self.server.process.kill()
        shutil.rmtree(self._data)
        shutil.copytree(self._snapshot, self._data)
        self._start()

    def wipe(self) -> None:
        """Restart the server without data."""
        self.server.process.kill()
        shutil.rmtree(self._data)
        self._start()

    def _start(self) -> None:
        self.server.process.start()
        wait_for_servers(self.server.is_ready, TIMEOUT_SECONDS, [self.server.process])


@contextmanager
def run_restorable_redis(folder: Path, kind: str = "redis") -> Iterator[RestorableRedis]:
    """Run a server in `folder` for the `with` block.

    Args:
        folder: Where the server keeps its data and the snapshot.
        kind: `valkey` or `redis`.
    """
    broker = RestorableRedis(folder, kind)
    try:
        yield broker
    finally:
        broker.server.process.kill()
