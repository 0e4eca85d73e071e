"""A Kafka 2.8 broker with ZooKeeper on 127.0.0.1, which represents older clusters."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.installing import maven_jars, program
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.servers.short_lived import ShortLived, serve

__all__ = ["ZookeeperKafka", "run_zookeeper_kafka"]

PORTS = range(26_000, 27_000)
JAVA_OPTIONS = ["-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
ZOOKEEPER = """\
dataDir={folder}/zookeeper
clientPort={zookeeper}
clientPortAddress=127.0.0.1
admin.enableServer=false
"""
BROKER = """\
broker.id=1
listeners=PLAINTEXT://127.0.0.1:{broker}
zookeeper.connect=127.0.0.1:{zookeeper}
log.dirs={folder}/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=4
auto.create.topics.enable=false
group.initial.rebalance.delay.ms=0
"""


@dataclass(frozen=True)
class ZookeeperKafka:
    """The broker's process, and its URL with the settings for a single node."""

    broker: ShortLived
    url: str


@contextmanager
def run_zookeeper_kafka(folder: Path) -> Iterator[ZookeeperKafka]:
    """Run both servers, until the block ends."""
    zookeeper, broker = free_ports(2, PORTS)
    for name, properties in (("zookeeper", ZOOKEEPER), ("broker", BROKER)):
        text = properties.format(folder=folder, zookeeper=zookeeper, broker=broker)
        (folder / f"{name}.properties").write_text(text)
    java = [program("java", "java"), *JAVA_OPTIONS, "-cp", f"{maven_jars('zookeeper-kafka')}/*"]
    zookeeper_command = [*java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", "zookeeper.properties"]
    broker_command = [*java, "kafka.Kafka", "broker.properties"]
    with (
        serve("ZooKeeper", zookeeper_command, folder, None, lambda: is_listening(zookeeper), signal.SIGTERM),
        serve("Kafka 2.8", broker_command, folder, None, lambda: is_listening(broker), signal.SIGTERM) as server,
    ):
        single = "replication_factor=1&min_insync_replicas=1&partitions=3"
        yield ZookeeperKafka(server, f"kafka://127.0.0.1:{broker}?{single}")
