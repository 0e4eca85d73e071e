"""Private brokers, because very many dead letters would slow down later tests on a shared broker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.servers.cluster import Cluster
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.nats import NatsCluster
from tests.support.servers.own_redis import OwnPair

NAMES = ("embedded", "kafka", "rabbitmq", "redis", "nats", "postgresql")


def own_cluster(kind: type[Cluster], folder: Path, stack: ExitStack) -> str:
    kind.prepare(folder)
    cluster = kind.of(folder)
    stack.callback(cluster.stop)
    cluster.start()
    return cluster.url


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in NAMES])
def own_broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The URL of an empty broker of each kind."""
    with ExitStack() as stack:
        match request.param:
            case "embedded":
                yield f"embedded:///{tmp_path}/broker.db"
            case "kafka":
                yield own_cluster(KafkaCluster, tmp_path / "kafka", stack)
            case "nats":
                yield own_cluster(NatsCluster, tmp_path / "nats", stack)
            case "rabbitmq":
                cluster = request.getfixturevalue("rabbitmq")
                yield f"{cluster.url}?management_url={cluster.management_url}"
            case "redis":
                pair = OwnPair(tmp_path, "redis")
                stack.callback(pair.stop)
                yield f"{pair.url}?request_timeout_seconds=60"  # one slow reply would end a long scan
            case "postgresql":
                yield request.getfixturevalue("postgresql").url
