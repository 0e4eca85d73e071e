"""Runs the conformance suite on Kafka."""

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the suite's tests
from reliamq.testing.conformance import restoring
from reliamq.testing.harness import MakeBackend
from reliamq.testing.proxy import Proxy
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.restorable_kafka import RestorableKafka, run_restorable_kafka

pytestmark = pytest.mark.xdist_group("kafka")


@pytest.mark.full
@pytest.mark.xdist_group("restorable-kafka")
@pytest.mark.anyio
@pytest.mark.promise("S5")
async def test_a_running_member_skips_nothing_after_the_broker_went_back_in_time(restorable_broker) -> None:
    """Replaces the suite's test, to move it to a later tier on Kafka only. It starts a broker twice."""
    await restoring.test_a_running_member_skips_nothing_after_the_broker_went_back_in_time(restorable_broker)


def query_for(kafka: KafkaCluster) -> str:
    """Use the shortest session that Kafka allows, so that the partitions of a killed process are reassigned soon."""
    return urlencode({**kafka.options, "session_timeout_seconds": 6})


@pytest.fixture
def _no_metadata_delay(kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not wait for a missing topic to reach other brokers if there are none."""
    if kafka.broker_count == 1:
        for module in ("catalog.tables", "audit.audit", "status"):
            monkeypatch.setattr(f"reliamq_kafka.{module}.METADATA_DELAY_SECONDS", 0.0)


@pytest.fixture
def make_backend(kafka: KafkaCluster, request: pytest.FixtureRequest, _no_metadata_delay: None) -> MakeBackend:
    trim_seconds = 0.5 if "retention" in request.node.name else 60  # trimming costs the cluster many requests
    options = {**kafka.options, "partitions": 4, "trim_interval_seconds": trim_seconds}
    return lambda: open_backend(kafka.url, {"kafka": options})


@pytest.fixture
def backend_url(kafka: KafkaCluster) -> str:
    return f"{kafka.url}?{query_for(kafka)}"


@pytest.fixture
def restorable_broker(tmp_path: Path) -> Iterator[RestorableKafka]:
    with run_restorable_kafka(tmp_path) as broker:
        yield broker


@pytest.fixture
def kit_proxy(kafka: KafkaCluster) -> Proxy:
    """Kafka tells its clients where to connect, so the proxy listens on the ports that one listener advertises."""
    return Proxy(
        f"{kafka.proxied_url}?{query_for(kafka)}", {ports.proxied: f"127.0.0.1:{ports.behind}" for ports in kafka.ports}
    )
