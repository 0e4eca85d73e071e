"""Starts the processes of one library in a deployment."""

from __future__ import annotations

import sys
from collections.abc import Collection

from tests.integrations.cli import RELIAMQ
from tests.system.scale.deployment import Deployment
from tests.system.scale.processes import Process

WORKERS = 2
MODULE = "benchmarks.ordinary.reliamq"
PEER_MODULE = "benchmarks.ordinary.faststream"
PEERS = {"FastStream": (), "faststream-outbox": ("outbox",)}
"""The flags of each peer's program."""


class Service:
    """The workers of a library, which are ready when the constructor returns, and later its producer.

    Args:
        deployment: For a peer, it needs the variable `ORDINARY_CLIENT_URL`.
        library: One of the `PEERS`, or any other name for reliamq.
    """

    producer: Process

    def __init__(self, deployment: Deployment, library: str) -> None:
        self.deployment = deployment
        self._library = library
        if library in PEERS:
            deployment.run_to_end("declare", self._peer_command("declare"))
        self.workers = [self._start_worker(f"worker-{number}") for number in range(WORKERS)]

    def start_producer(self, rate: float) -> None:
        """Begin to place this many orders per second."""
        self.deployment.set(ORDINARY_RATE=str(rate))
        command = self._peer_command("produce") if self._library in PEERS else [sys.executable, "-m", MODULE]
        self.producer = self._start("producer", command)

    def order_numbers(self) -> set[int]:
        return set(self.deployment.database.query("SELECT array(SELECT number FROM events)"))

    def cpu_seconds(self) -> float:
        return sum(process.cpu_seconds() for process in (self.producer, *self.workers))

    def mebibytes_per_worker(self) -> float:
        """Return the proportional set size, in which a page that processes share is divided between them."""
        members = [member for worker in self.workers for member in worker.family()]
        return sum(member.memory_full_info().pss for member in members) / WORKERS / 2**20

    def connections_per_worker(self, ports: Collection[int]) -> float:
        return sum(worker.connections(ports) for worker in self.workers) / WORKERS

    def _start_worker(self, name: str) -> Process:
        if self._library in PEERS:
            return self._start(name, self._peer_command("work"))
        return self._start(name, [*RELIAMQ, "run", f"{MODULE}:app", "--relay", f"--health-file={name}.health"])

    def _start(self, name: str, command: list[str]) -> Process:
        process = self.deployment.start(name, command)
        self.deployment.wait_until_ready(process)
        return process

    def _peer_command(self, role: str) -> list[str]:
        return [sys.executable, "-m", PEER_MODULE, role, *PEERS[self._library]]
