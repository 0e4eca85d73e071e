"""Once started, an idle worker and relay create no engine and open no connection for five minutes, on any broker.

The selected brokers run side by side. `pytest -rP` shows how many connections the processes hold.
"""

import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.servers.postgresql import PostgresqlServer
from tests.support.waiting import wait_until
from tests.system.idle.deployment import Deployment
from tests.system.migration.brokers import run_broker

pytestmark = [pytest.mark.full("system"), pytest.mark.xdist_group("idle"), pytest.mark.timeout(1500)]

BROKERS = ("kafka", "rabbitmq", "redis", "nats", "postgresql", "embedded")
IDLE_SECONDS = 300.0
SCRAPE_SECONDS = 5.0


@pytest.fixture(scope="module")
def deployments(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, postgresql_server: PostgresqlServer
) -> Iterator[Mapping[str, Deployment]]:
    """A started deployment for each selected broker."""
    selected = [item.callspec.params["name"] for item in request.session.items if item.path == request.path]

    with ExitStack() as stack:
        started = {}
        for name in selected:
            folder = tmp_path_factory.mktemp(name)
            url, durability = start_broker(name, folder, stack)
            started[name] = Deployment(folder, url, durability, stack.enter_context(postgresql_server.fresh_database()))
            stack.enter_context(started[name].running())
        yield started


def start_broker(name: str, folder: Path, stack: ExitStack) -> tuple[str, str]:
    """Return the URL and the durability of an empty broker."""
    if name == "embedded":
        return f"embedded:///{folder}/broker.db", "fsynced"

    broker = stack.enter_context(run_broker(name))
    return broker.url, broker.durability


@pytest.mark.parametrize("name", BROKERS)
def test_a_worker_and_a_relay_open_nothing(name: str, deployments: Mapping[str, Deployment]) -> None:
    deployment = deployments[name]
    end = deployment.idle_since + IDLE_SECONDS

    def scrape_until_the_end() -> bool:
        served = {broker: each.responds("/metrics") for broker, each in deployments.items()}
        assert served[name], deployment.logs()
        return time.time() >= end

    wait_until(scrape_until_the_end, 2 * IDLE_SECONDS, interval=SCRAPE_SECONDS)
    sys.stdout.write(f"held connections: {deployment.held()}\n")

    at_startup = deployment.opened(0, deployment.idle_since)
    assert {"engine", "connection"} == {entry.split()[0] for entry in at_startup}, "the recording does not work"
    assert deployment.responds("/readyz"), deployment.logs()

    if opened := deployment.opened(deployment.idle_since, end):
        stacks = "\n".join(f"{count} x {entry}" for entry, count in opened.most_common())
        pytest.fail(f"{opened.total()} were opened while idle:\n{stacks}\n{deployment.logs()}", pytrace=False)
