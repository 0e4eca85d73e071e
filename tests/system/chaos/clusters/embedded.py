"""The embedded broker: a SQLite file on a disk that all processes of the application share."""

import sqlite3
from contextlib import closing

from tests.system.chaos.clusters.base import Cluster

_NO_NETWORK = "The broker is a file, so no network is in between."
_NO_SERVER = "The broker has no server and no replica."


class Embedded(Cluster):
    title = "Embedded"
    description = "One SQLite file. A power cut also ends the application's processes, which then start again."
    durability = "fsynced"
    elects_leader = False
    runs_in_application = True
    not_applicable = {  # noqa: RUF012
        **dict.fromkeys(["worker-broker", "worker-broker-inbound"], _NO_NETWORK),
        "relay-broker": _NO_NETWORK,
        **dict.fromkeys(["leader-followers", "pause-broker", "broker-failover"], _NO_SERVER),
        **dict.fromkeys(["broker-clock", "broker-rolling-restart"], _NO_SERVER),
    }

    def __init__(self, network):
        super().__init__(network, [network.add_host("embedded", disk_megabytes=512)])
        self._path = self.hosts[0].disk.path / "broker.db"
        self._backup = self.hosts[0].folder / "backup.db"

    @property
    def url(self):
        return f"embedded:///{self._path}"

    def start_server(self, host):
        """There is none."""

    def launch(self, host):
        raise NotImplementedError(_NO_SERVER)

    def is_healthy(self):
        return True

    def leader(self):
        return self.hosts[0]

    def snapshot(self):
        _copy(self._path, self._backup)

    def restore(self):
        _copy(self._backup, self._path)


def _copy(source, target):
    """Use SQLite's online backup, because a file that is in use must not be replaced."""
    with closing(sqlite3.connect(source)) as origin, closing(sqlite3.connect(target, timeout=60)) as copy:
        origin.backup(copy)
