"""Runs the conformance suite and the audit on a cluster of RabbitMQ 3.10, the oldest supported version."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the suite's tests
from reliamq.testing.harness import MakeBackend
from tests.backends.rabbitmq.test_acknowledgements import (
    test_a_slow_queue_redelivers_no_acknowledged_message,  # noqa: F401  # it depends on the broker's internals
)
from tests.backends.rabbitmq.test_audit import *  # noqa: F403  # the audit's tests
from tests.backends.rabbitmq.test_groups import *  # noqa: F403  # listing and deleting groups
from tests.backends.rabbitmq.test_identity import test_the_late_write_of_an_interrupted_call_never_changes_the_identity  # noqa: F401  # it depends on the order of redeliveries
from tests.backends.rabbitmq.test_metadata import (
    test_the_order_of_the_queue_decides_between_a_write_and_a_late_one,  # noqa: F401  # as above
    test_waiting_readers_get_a_reply_that_reflects_every_completed_write,  # noqa: F401  # it needs direct reply-to
)
from tests.integrations.proving.test_prove import prove
from tests.integrations.proving.test_prove_cluster import NO_VIOLATIONS
from tests.support.brokers import on_rabbitmq
from tests.support.servers.rabbitmq import OldRabbitmqCluster

pytestmark = [pytest.mark.soak, pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq-3.10")]


@pytest.fixture(scope="module")
def old_rabbitmq() -> Iterator[OldRabbitmqCluster]:
    yield OldRabbitmqCluster.shared()
    OldRabbitmqCluster.stop_shared()


@pytest.fixture
def rabbitmq(old_rabbitmq: OldRabbitmqCluster) -> Iterator[OldRabbitmqCluster]:
    with old_rabbitmq.isolated() as isolated:
        yield isolated


@pytest.fixture
def backend_url(rabbitmq: OldRabbitmqCluster) -> str:
    return on_rabbitmq(rabbitmq).url_with(partitions=4, request_timeout_seconds=60)


@pytest.fixture
def make_backend(backend_url: str) -> MakeBackend:
    return lambda: open_backend(backend_url)


def test_killing_processes_loses_duplicates_and_reorders_nothing(rabbitmq: OldRabbitmqCluster) -> None:
    url = f"{rabbitmq.url}?management_url={rabbitmq.management_url}"
    code, counters = prove("--broker", url, "--messages", "500", "--kill-every", "1", timeout=580)

    assert {name: counters[name] for name in NO_VIOLATIONS} == NO_VIOLATIONS
    assert code == 0
