"""The conformance suite on NATS: on one server in `make test`, and on a cluster in `make test-full`."""

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the conformance suite
from reliamq.testing.harness import MakeBackend
from tests.support.servers.restorable import run_restorable_nats

pytestmark = pytest.mark.xdist_group("nats")


@pytest.fixture
def backend_url(nats) -> str:
    return f"{nats.url}?replicas={len(nats.servers)}&member_timeout_seconds=3&trim_interval_seconds=0.5"


@pytest.fixture
def make_backend(backend_url: str) -> MakeBackend:
    return lambda: open_backend(backend_url)


@pytest.fixture
def make_small_backend(backend_url: str) -> MakeBackend:
    return lambda: open_backend(f"{backend_url}&max_bytes=1000000")


@pytest.fixture
def restorable_broker(tmp_path):
    with run_restorable_nats(tmp_path) as broker:
        yield broker
