"""The brokers of the idle services. Kafka has three nodes, because its clients connect to each."""

from __future__ import annotations

from importlib import import_module

from tests.support.servers.cluster import Cluster
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.rabbitmq import RabbitmqNode
from tests.support.servers.redis import RedisPair

from benchmarks.broker import Broker

CLUSTERS: dict[str, type[Cluster]] = {"redis": RedisPair, "kafka": KafkaCluster, "rabbitmq": RabbitmqNode}


def find_broker(name: str) -> Broker:
    """Return a broker that this process or its parent has started."""
    cluster = CLUSTERS[name].prepared()
    return import_module(f"benchmarks.{name}").BROKER(cluster.url if name == "redis" else cluster)
