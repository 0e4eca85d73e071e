"""Runs the conformance suite on RabbitMQ."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the suite's tests
from reliamq.testing.conformance import retrying
from reliamq.testing.harness import MakeBackend, Stage, promise
from tests.support.brokers import on_rabbitmq
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.restorable_rabbitmq import RestorableRabbitmq, run_restorable_rabbitmq
from tests.support.tiers import full

pytestmark = pytest.mark.xdist_group("rabbitmq")


@pytest.mark.full
@promise("C6")
async def test_a_thousand_retries_that_give_way_for_an_hour_hold_up_nobody(stage: Stage) -> None:
    """Replaces the suite's test, to move it to a later tier on RabbitMQ only."""
    await retrying.test_a_thousand_retries_that_give_way_for_an_hour_hold_up_nobody(stage)


@pytest.fixture
def backend_url(rabbitmq: RabbitmqCluster, request: pytest.FixtureRequest) -> str:
    """Queues are most of a test's cost. On a single node, only tests of keys or several consumers are partitioned."""
    is_partitioned = rabbitmq.size > 1 or re.search("_key|_members", request.node.name)

    # Publishers that start together read a topic's size limit one at a time, which is slow on a busy machine.
    return on_rabbitmq(rabbitmq).url_with(partitions=2 if is_partitioned else 1, request_timeout_seconds=60)


@pytest.fixture
def make_backend(backend_url: str) -> MakeBackend:
    return lambda: open_backend(backend_url)


@pytest.fixture
def make_small_backend(rabbitmq: RabbitmqCluster, make_backend: MakeBackend) -> MakeBackend:
    """A policy limits the queues, because draining does not end an alarm that a test has raised."""
    limit = {"max-length-bytes": 1_000_000, "overflow": "reject-publish"}
    policy = {"pattern": ".*", "definition": limit, "apply-to": "queues"}
    rabbitmq.call(f"policies/{rabbitmq.virtual_host}/small", "PUT", policy)
    rabbitmq.synchronize()
    return make_backend


@pytest.fixture(params=full("own node"))
def restorable_broker(tmp_path: Path) -> Iterator[RestorableRabbitmq]:
    with run_restorable_rabbitmq(tmp_path) as broker:
        yield broker
