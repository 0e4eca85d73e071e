"""A private single-node Kafka cluster whose data can be saved, restored and wiped."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.support.installing import kafka_jars, program
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.servers.kafka import JAVA_OPTIONS
from tests.support.servers.kafka_cleanup import delete_all_data
from tests.support.servers.short_lived import ShortLived
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

__all__ = ["RestorableKafka", "run_restorable_kafka"]

PORTS = range(10_000, 11_000)
CLUSTER_ID = "cmVsaWFtcS10ZXN0cy0xMg"
CLIENT_SETTINGS = "replication_factor=1&min_insync_replicas=1&partitions=2&session_timeout_seconds=6"
PROPERTIES = """\
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
log.dirs={folder}/data
log.index.size.max.bytes=65536
log.cleaner.dedupe.buffer.size=4194304
log.cleaner.backoff.ms=500
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
auto.create.topics.enable=false
group.initial.rebalance.delay.ms=0
broker.heartbeat.interval.ms=500
broker.session.timeout.ms=4000
"""


class RestorableKafka:
    """Controls the server. Every method blocks.

    Attributes:
        url: The broker URL, with settings for a single node.
    """

    def __init__(self, folder: Path) -> None:
        port, controller = free_ports(2, PORTS)
        self.url = f"kafka://127.0.0.1:{port}?{CLIENT_SETTINGS}"
        self._address = f"127.0.0.1:{port}"
        self._data = folder / "data"
        self._snapshot = folder / "snapshot"
        self._empty = folder / "empty"

        java = [program("java", "java"), *JAVA_OPTIONS, "-cp", f"{kafka_jars()}/*"]
        (folder / "server.properties").write_text(PROPERTIES.format(folder=folder, port=port, controller=controller))
        formatting = [*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "server.properties"]
        subprocess.run(formatting, cwd=folder, check=True, timeout=PROGRAM_TIMEOUT_SECONDS, capture_output=True)
        shutil.copytree(self._data, self._empty)

        command = [*java, "kafka.Kafka", "server.properties"]
        self._server = ShortLived("Kafka", command, folder, None, lambda: is_listening(port), signal.SIGKILL)

    def start(self) -> None:
        """Start the server, and return when it accepts connections."""
        self._server.start()

    def kill(self) -> None:
        """Kill the server."""
        self._server.kill()

    def clear(self) -> None:
        """Delete all topics and consumer groups, without a restart."""
        asyncio.run(delete_all_data([self._address]))

    def snapshot(self) -> None:
        """Copy the data like a disk snapshot: connections and group memberships are not disturbed."""
        shutil.rmtree(self._snapshot, ignore_errors=True)

        process = psutil.Process(self._server.pid)
        os.kill(process.pid, signal.SIGSTOP)
        try:
            wait_until(lambda: process.status() == psutil.STATUS_STOPPED)
            shutil.copytree(self._data, self._snapshot)
        finally:
            os.kill(process.pid, signal.SIGCONT)

    def restore(self) -> None:
        """Restart the server with the data of the last snapshot."""
        self._restart_with(self._snapshot)

    def wipe(self) -> None:
        """Restart the server without any data."""
        self._restart_with(self._empty)

    def lose_log_tails(self, *topics: str) -> None:
        """Restart the server with only these topics' logs as in the last snapshot, as after a power cut."""
        self.kill()

        for topic in topics:
            for partition in self._snapshot.glob(f"{topic}-*"):
                shutil.rmtree(self._data / partition.name)
                shutil.copytree(partition, self._data / partition.name)

        self.start()

    def _restart_with(self, data: Path) -> None:
        self.kill()
        shutil.rmtree(self._data)
        shutil.copytree(data, self._data)
        self.start()


@contextmanager
def run_restorable_kafka(folder: Path) -> Iterator[RestorableKafka]:
    """Run a single-node cluster in `folder` until the block ends."""
    server = RestorableKafka(folder)
    try:
        server.start()
        yield server
    finally:
        server.kill()
