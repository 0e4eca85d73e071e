"""The oldest RabbitMQ that is promised, three nodes of 3.10, keeps every promise too; ``make soak`` runs it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from tests.backends.rabbitmq.test_audit import *  # noqa: F403  # the audit's
from tests.integrations.proving.test_prove import prove
from tests.integrations.proving.test_prove_cluster import NONE_WRONG
from tests.support.servers.rabbitmq import OldRabbitmqCluster

pytestmark = [pytest.mark.soak, pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq-3.10")]


@pytest.fixture(scope="session")
def old_rabbitmq() -> Iterator[OldRabbitmqCluster]:
    """Stopped with the tests: nobody else uses it."""
    yield OldRabbitmqCluster.shared()
    OldRabbitmqCluster.stop_shared()


@pytest.fixture
def rabbitmq(old_rabbitmq: OldRabbitmqCluster) -> Iterator[OldRabbitmqCluster]:
    """In the place of the cluster that all other tests have."""
    yield old_rabbitmq
    old_rabbitmq.clear()


@pytest.fixture
def make_backend(rabbitmq: OldRabbitmqCluster) -> MakeBackend:
    section = {"lanes": 4, "request_timeout_seconds": 30, "management_url": rabbitmq.management_url}
    return lambda: open_backend(rabbitmq.url, {"rabbitmq": section})


def test_processes_are_killed_and_nothing_is_lost_doubled_or_reordered(rabbitmq: OldRabbitmqCluster) -> None:
    url = f"{rabbitmq.url}?management_url={rabbitmq.management_url}"
    code, counters = prove("--broker", url, "--messages", "500", "--kill-every", "1", timeout=580)

    assert {name: counters[name] for name in NONE_WRONG} == NONE_WRONG
    assert code == 0
