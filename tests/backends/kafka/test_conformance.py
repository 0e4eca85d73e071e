"""Kafka, three brokers on three racks, keeps every promise."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from reliamq.testing.proxy import Proxy
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.restorable_kafka import RestorableKafka, run_restorable_kafka

pytestmark = pytest.mark.xdist_group("kafka")
QUICK = "session_timeout_seconds=6"
"""The partitions of a killed process go to another member as soon as Kafka allows."""


@pytest.fixture
def make_backend(kafka: KafkaCluster, request: pytest.FixtureRequest) -> MakeBackend:
    trim_seconds = 0.5 if "retention" in request.node.name else 60  # trimming costs the cluster many requests
    return lambda: open_backend(kafka.url, {"kafka": {"partitions": 4, "trim_interval_seconds": trim_seconds}})


@pytest.fixture
def backend_url(kafka: KafkaCluster) -> str:
    return f"{kafka.url}?{QUICK}"


@pytest.fixture
def restorable_broker(tmp_path: Path) -> Iterator[RestorableKafka]:
    with run_restorable_kafka(tmp_path) as broker:
        yield broker


@pytest.fixture
def kit_proxy(kafka: KafkaCluster) -> Proxy:
    """Kafka tells its clients where to connect, so the proxy listens on the ports that one listener advertises."""
    return Proxy(f"{kafka.proxied_url}?{QUICK}", {ports.proxied: f"127.0.0.1:{ports.behind}" for ports in kafka.ports})
