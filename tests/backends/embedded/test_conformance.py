"""The embedded broker in a file keeps every promise."""

from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from tests.support.servers.restorable import run_restorable_embedded


@pytest.fixture
def make_backend(tmp_path: Path) -> MakeBackend:
    return lambda: open_backend(f"embedded:///{tmp_path}/broker.db")


@pytest.fixture
def make_small_backend(tmp_path: Path) -> MakeBackend:
    return lambda: open_backend(f"embedded:///{tmp_path}/small.db?max_bytes=1000000")


@pytest.fixture
def restorable_broker(tmp_path):
    with run_restorable_embedded(tmp_path) as broker:
        yield broker
