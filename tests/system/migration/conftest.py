"""The services and the brokers of one scenario."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.servers.postgresql import PostgresqlServer
from tests.system.migration.brokers import Broker, run_broker
from tests.system.migration.deployment import SERVICES, Deployment


@pytest.fixture
def start_broker() -> Iterator[Callable[..., Broker]]:
    """A function that starts an empty broker by name. It runs until the end of the test."""
    with ExitStack() as stack:
        yield lambda name, **options: stack.enter_context(run_broker(name, **options))


@pytest.fixture
def deployment(tmp_path: Path, postgresql_server: PostgresqlServer, start_broker: object) -> Iterator[Deployment]:
    """The services, not started yet. They end before the brokers do. `pytest -rP` shows their timeline."""
    with ExitStack() as stack:
        databases = {service: stack.enter_context(postgresql_server.fresh_database()) for service in SERVICES}
        deployment = stack.enter_context(closing(Deployment(tmp_path, databases)))
        deployment.note(f"the logs are in {tmp_path}")

        yield deployment

        sys.stdout.write((tmp_path / "timeline.txt").read_text())
