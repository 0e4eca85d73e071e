"""RabbitMQ, three nodes, keeps every promise."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.restorable_rabbitmq import RestorableRabbitmq, run_restorable_rabbitmq

pytestmark = pytest.mark.xdist_group("rabbitmq")


@pytest.fixture
def make_backend(rabbitmq: RabbitmqCluster) -> MakeBackend:
    # Twenty publishers that start at once read a topic's facts one after another; a slow machine takes ten seconds
    section = {"lanes": 4, "request_timeout_seconds": 30, "management_url": rabbitmq.management_url}
    return lambda: open_backend(rabbitmq.url, {"rabbitmq": section})


@pytest.fixture
def make_small_backend(rabbitmq: RabbitmqCluster) -> Iterator[MakeBackend]:
    """A policy limits the queues of one virtual host, because draining does not end an alarm that a test has raised."""
    with rabbitmq.virtual_host() as host:
        limit = '[{<<"max-length-bytes">>, 1000000}, {<<"overflow">>, <<"reject-publish">>}]'
        rabbitmq.evaluate(
            f'ok = rabbit_policy:set(<<"{host}">>, <<"small">>, <<".*">>, {limit}, 0, <<"queues">>, <<"">>)'
        )
        yield lambda: open_backend(f"{rabbitmq.url}/{host}", {"rabbitmq": {"management_url": rabbitmq.management_url}})


@pytest.fixture
def restorable_broker(tmp_path: Path) -> Iterator[RestorableRabbitmq]:
    with run_restorable_rabbitmq(tmp_path) as broker:
        yield broker
