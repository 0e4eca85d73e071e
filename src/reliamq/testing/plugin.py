"""The pytest plugin of the conformance suite: its fixtures, and the `promise` marker.

`from reliamq.testing.conformance import *` loads both. To make them available to all tests, add
`pytest_plugins = ["reliamq.testing.plugin"]` to a conftest.
"""

from __future__ import annotations

from typing import Protocol

import pytest

from reliamq.testing.harness import MARKER, MakeBackend, Stage
from reliamq.testing.proxy import Proxy

__all__ = [
    "RestorableBroker",
    "anyio_backend",
    "backend_url",
    "kit_proxy",
    "make_small_backend",
    "restorable_broker",
    "stage",
]


class RestorableBroker(Protocol):
    """A broker that one test owns and can restore. Both methods return once it is available again at `url`."""

    url: str

    def snapshot(self) -> None:
        """Save the broker's data."""

    def restore(self) -> None:
        """Replace the broker's data with the snapshot."""


@pytest.fixture
def anyio_backend() -> str:
    """Run async tests on asyncio, the event loop that reliamq uses."""
    return "asyncio"


@pytest.fixture
def backend_url(make_backend: MakeBackend) -> str:
    """Return the URL with which another process connects to the broker under test.

    Override this fixture if `Backend.url` omits credentials or settings.
    """
    return make_backend().url


@pytest.fixture
def stage(make_backend: MakeBackend, backend_url: str) -> Stage:
    """Return a `Stage` with a new topic for one test, on the backend from your `make_backend` fixture."""
    return Stage(make_backend, url=backend_url)


@pytest.fixture
def kit_proxy(stage: Stage) -> Proxy:
    """Return a proxy for the broker. Override this fixture if the broker advertises other addresses to clients."""
    stage.require("networked")
    return Proxy(stage.url)


@pytest.fixture
def make_small_backend(stage: Stage) -> MakeBackend:
    """Override this fixture with one like `make_backend`, but for a broker with a capacity of 1 to 20 MB."""
    stage.require("drains_when_full")
    pytest.skip("'drains_when_full' is tested only if your test module has the fixture make_small_backend")


@pytest.fixture
def restorable_broker() -> RestorableBroker:
    """Override this fixture to test a restore of your broker; see `RestorableBroker`."""
    pytest.skip("a restore is tested only if your test module has the fixture restorable_broker")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `promise`."""
    config.addinivalue_line("markers", MARKER)
