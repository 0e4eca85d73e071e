"""The servers of one broker, which all processes of a test run share."""

from __future__ import annotations

import random
import re
import shutil
import socket
from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import ClassVar, Self

import trustme
from cryptography.hazmat.primitives import serialization
from filelock import FileLock

from tests import ROOT
from tests.support.run import run_folder
from tests.support.servers.process import ServerProcess, wait_for_servers
from tests.support.servers.reservations import reserve_port

__all__ = ["PASSWORD", "PORTS_FILE", "USER", "Cluster", "certificate_with_key", "free_ports", "is_listening"]

START_SECONDS = 180.0
CATCH_UP_SECONDS = 120.0
PORTS_FILE = "ports.json"
USER = "reliamq-tests"
PASSWORD = "only/for@tests"  # noqa: S105  # needs quoting in a URL


def clusters_folder() -> Path:
    """Return the folder with the clusters of this test run, or with those of `make servers` and the benchmarks."""
    return (run_folder() or ROOT / "build") / "servers"


class Cluster(ABC):
    """Controls one or more servers.

    Attributes:
        name: Identifies the cluster, and names its folder.
        folder: Has the configuration, data and logs.
        servers: The processes.
    """

    name: ClassVar[str]

    def __init__(self, folder: Path, servers: Sequence[ServerProcess]) -> None:
        self.folder = folder
        self.servers = servers

    @classmethod
    def shared(cls) -> Self:
        """Return the shared cluster. If it is not running, start it without data."""
        folder = clusters_folder() / cls.name
        folder.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(f"{folder}.lock"):
            if not cls.runs():
                shutil.rmtree(folder, ignore_errors=True)
            cluster = cls.prepared()
            cluster.start()
        return cluster

    @classmethod
    def prepared(cls) -> Self:
        """Return the shared cluster, configured but not necessarily running."""
        folder = clusters_folder() / cls.name
        if not (folder / PORTS_FILE).exists():
            shutil.rmtree(folder, ignore_errors=True)
            cls.prepare(folder)
        return cls.of(folder)

    @classmethod
    def runs(cls) -> bool:
        """Return whether any server of the shared cluster is running."""
        is_prepared = (clusters_folder() / cls.name / PORTS_FILE).exists()
        return is_prepared and any(server.running for server in cls.prepared().servers)

    @classmethod
    def stop_shared(cls) -> None:
        """Stop the shared cluster if it is running."""
        if cls.runs():
            cls.prepared().stop()

    @classmethod
    @abstractmethod
    def prepare(cls, folder: Path) -> None:
        """Choose ports and write the configuration. Write `PORTS_FILE` last, because it marks completion."""

    @classmethod
    @abstractmethod
    def of(cls, folder: Path) -> Self:
        """Return the cluster that was prepared in this folder."""

    @property
    @abstractmethod
    def url(self) -> str:
        """The broker URL, without a query."""

    @property
    def options(self) -> dict[str, object]:
        """The backend settings that this topology needs, such as a replication factor of 1."""
        return {}

    @property
    def durability(self) -> str:
        """The highest value of the setting `durability` with which an application starts on this topology."""
        return "replicated"

    @property
    def breakable(self) -> Sequence[ServerProcess]:
        """The servers that may be killed, one at a time, while clients use `url`."""
        return self.servers

    @property
    def certificate_authority(self) -> Path:
        """The PEM file of the CA that signed the servers' certificates."""
        return self.folder / "authority.pem"

    def start(self) -> None:
        """Start or resume every server, and wait until all are ready."""
        with FileLock(self.folder / "starting.lock"):  # two processes could start the same server twice
            for server in self.servers:
                server.resume()
                server.start()
        wait_for_servers(self._is_ready, START_SECONDS, self.servers)

    def wait_until_healthy(self) -> None:
        """Wait until every replica is in sync, so that the cluster tolerates the next failure."""
        wait_for_servers(self._is_ready, START_SECONDS, self.servers)
        wait_for_servers(self._is_replicated, CATCH_UP_SECONDS, self.servers)

    def stop(self) -> None:
        """Stop every server."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(ServerProcess.stop, self.servers))

    @abstractmethod
    def _is_ready(self) -> bool:
        """Return whether all servers reply and have joined the cluster."""

    @abstractmethod
    def _is_replicated(self) -> bool:
        """Return whether every replica is in sync."""


def free_ports(count: int, among: range) -> list[int]:
    """Reserve unused ports until this process ends.

    A port without a listener may belong to a server that has not started yet, or that a test has stopped for a moment.
    So reserved ports and the ports of the shared clusters are skipped too.

    Args:
        count: The number of ports.
        among: The candidates. They must be below the ephemeral ports of outgoing connections (32768 and above).
    """
    shared = _ports_of_shared_clusters()
    candidates = [port for port in among if port not in shared]
    random.shuffle(candidates)

    free = list(islice((port for port in candidates if reserve_port(port) and not is_listening(port)), count))
    if len(free) < count:
        raise RuntimeError(f"fewer than {count} ports are left in {among}; use a larger range")
    return free


def _ports_of_shared_clusters() -> set[int]:
    """Return the ports of the shared clusters, which outlive the process that reserved them."""
    ports: set[int] = set()
    for folder in clusters_folder().glob("*"):
        with suppress(FileNotFoundError, NotADirectoryError):  # not a cluster, or another process is recreating it
            ports.update(map(int, re.findall(r"\d+", (folder / PORTS_FILE).read_text())))
    return ports


def is_listening(port: int) -> bool:
    """Return whether a loopback port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def certificate_with_key(authority: trustme.CA) -> bytes:
    """Return a key and a certificate for 127.0.0.1 in a format that every server reads: PEM with PKCS #8."""
    issued = authority.issue_cert("127.0.0.1", "localhost")
    key = serialization.load_pem_private_key(issued.private_key_pem.bytes(), password=None)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return pem + b"".join(part.bytes() for part in issued.cert_chain_pems)
