"""A Kafka cluster of three KRaft nodes, each of them both broker and controller."""

import asyncio
import shlex
from collections import Counter

from aiokafka.conn import create_conn
from aiokafka.errors import KafkaError
from aiokafka.protocol.metadata import MetadataRequest

from tests.support.installing import kafka_jars, program
from tests.system.chaos.clusters.base import Cluster
from tests.system.chaos.infrastructure.commands import wait_for

PORT = 9092
CONTROLLER_PORT = 9093
CLUSTER_ID = "cmVsaWFtcS10ZXN0cy0xMQ"
JAVA_OPTIONS = [
    "-Xms256m",
    "-Xmx512m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:-UsePerfData",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
    "-Dlog4j2.configurationFile=log4j2.properties",
]
LOGGING = """
    appender.console.type = Console
    appender.console.name = console
    appender.console.layout.type = PatternLayout
    appender.console.layout.pattern = %d %p %c{1} %.-300m %ex{1}%n
    rootLogger = WARN, console
    logger.groups.name = org.apache.kafka.coordinator.group.GroupMetadataManager
    logger.groups.level = INFO
    logger.brokers.name = org.apache.kafka.controller.BrokerHeartbeatManager
    logger.brokers.level = INFO
"""


class Kafka(Cluster):
    title = "Kafka"
    description = (
        "Kafka 4.1, three KRaft nodes on three racks, with `min.insync.replicas=2` and without automatic topic "
        "creation. To save CPU time and disk space, topics and `__consumer_offsets` have three partitions, and index "
        "files and the log cleaner's buffer are small."
    )
    may_lose = {  # noqa: RUF012
        "broker-power-cut": "Kafka confirms a message when all in-sync replicas have it in memory, without an fsync.",
    }

    def __init__(self, network):
        super().__init__(network, [network.add_host(f"kafka-{number}", disk_megabytes=256) for number in (1, 2, 3)])

    @classmethod
    def install(cls):
        _java()

    @property
    def url(self):
        servers = ",".join(host.name for host in self.hosts)
        return f"kafka://{servers}?partitions=3"

    def launch(self, host):
        voters = ",".join(f"{self._node_id(peer)}@{peer.name}:{CONTROLLER_PORT}" for peer in self.hosts)
        data = host.disk.path / "data"
        (host.folder / "log4j2.properties").write_text(LOGGING)
        (host.folder / "server.properties").write_text(f"""
            process.roles=broker,controller
            node.id={self._node_id(host)}
            broker.rack={host.name}
            controller.quorum.voters={voters}
            controller.listener.names=CONTROLLER
            listeners=PLAINTEXT://{host.name}:{PORT},CONTROLLER://{host.name}:{CONTROLLER_PORT}
            log.dirs={data}
            min.insync.replicas=2
            auto.create.topics.enable=false
            offsets.topic.num.partitions=3
            log.index.size.max.bytes=65536
            log.cleaner.dedupe.buffer.size=4194304
        """)

        # The storage tool does not fsync bootstrap.checkpoint, without which the server cannot start.
        java = shlex.join(_java())
        script = f"""
            if [ ! -d {data} ]; then
                {java} kafka.tools.StorageTool format -t {CLUSTER_ID} -c server.properties
                sync --file-system {data}
            fi
            exec {java} kafka.Kafka server.properties
        """
        return host.start("sh", "-ec", script)

    def is_healthy(self):
        return all(self._sees_healthy_cluster(host) for host in self.hosts)

    def leader(self):
        metadata = wait_for(lambda: _metadata(self.hosts[0]), "the cluster's metadata")
        leaders = Counter(partition["leader"] for partition in _partitions(metadata))
        return max(self.hosts, key=lambda host: leaders[self._node_id(host)])

    def _node_id(self, host):
        return self.hosts.index(host) + 1

    def _sees_healthy_cluster(self, host):
        metadata = _metadata(host)
        if metadata is None or len(metadata["brokers"]) < len(self.hosts):
            return False
        return all(len(partition["isr"]) == len(partition["replicas"]) for partition in _partitions(metadata))


def _java():
    return [str(program("java", "java")), *JAVA_OPTIONS, "-cp", f"{kafka_jars()}/*"]


def _partitions(metadata):
    return [partition for topic in metadata["topics"] for partition in topic["partitions"]]


def _metadata(host):
    """Return one broker's view of the cluster, or None if it does not answer."""

    async def request():
        connection = await create_conn(host.address, PORT, request_timeout_ms=5000)
        try:
            return (await connection.send(MetadataRequest(None))).to_object()
        finally:
            connection.close()

    try:
        return asyncio.run(request())
    except KafkaError, OSError:
        return None
