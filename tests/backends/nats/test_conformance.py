"""NATS keeps every promise, as a cluster of three and as one server."""

from collections.abc import Iterator

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from tests.support.servers.nats import run_nats
from tests.support.servers.restorable import run_restorable_nats

pytestmark = pytest.mark.xdist_group("nats")
QUICK = "member_timeout_seconds=3&trim_interval_seconds=0.5"


@pytest.fixture(scope="module")
def one_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_nats(tmp_path_factory.mktemp("one")) as server:
        yield server.url


@pytest.fixture(params=["three", pytest.param("one", marks=pytest.mark.soak)])
def backend_url(request: pytest.FixtureRequest) -> str:
    if request.param == "one":
        return f"{request.getfixturevalue('one_server')}&{QUICK}"
    return f"{request.getfixturevalue('nats').url}?{QUICK}"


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
