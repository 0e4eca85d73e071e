"""A system of real size works with default settings. `pytest -s` shows each phase as it ends."""

import statistics
from contextlib import ExitStack

import pytest

from tests.system.migration.brokers import run_broker
from tests.system.scale.database import database_server
from tests.system.scale.deployment import deployed
from tests.system.scale.scenario import BACKLOG, REAL, run_scenario
from tests.system.scale.traffic import Traffic

pytestmark = [pytest.mark.full("scale"), pytest.mark.xdist_group("scale"), pytest.mark.timeout(3000)]

BURST_TOPICS = 5
BURST_EVENTS = 600
BUSY_CONNECTIONS = 15


@pytest.mark.parametrize("name", REAL.topics)
def test_steady_traffic_a_backlog_and_a_rolling_restart(name: str, record_testsuite_property) -> None:
    report = run_scenario(name, REAL)

    # The messages of the backlog wait for slow handlers on purpose
    waits = [wait for phase in report.phases if phase.name != BACKLOG for wait in phase.latencies]
    record_testsuite_property("longest_wait_seconds", max(waits) / 1000)
    if any(report.violations()):
        pytest.fail(str(report), pytrace=False)


@pytest.mark.parametrize("name", ["redis", "postgresql"])
def test_a_minute_after_a_burst_a_worker_and_its_relay_are_back_at_their_idle_connections(name: str) -> None:
    """The idle number is that of a second deployment, which never gets a message."""
    with ExitStack() as stack:
        server = stack.enter_context(database_server())
        broker = (stack.enter_context(run_broker(name)).url, "replicated") if name == "redis" else ()
        idle = stack.enter_context(deployed(f"no-burst-{name}", server, BURST_TOPICS, *broker))
        busy = stack.enter_context(deployed(f"burst-{name}", server, BURST_TOPICS, *broker))
        for deployment in (idle, busy):
            deployment.wait_until_ready(deployment.start_worker("--relay"))

        producer = busy.start_producer()
        busy.wait_until_ready(producer)
        traffic = Traffic(range(BURST_TOPICS))
        traffic.add(producer)

        burst = traffic.send_backlog(range(BURST_TOPICS), BURST_EVENTS)
        assert traffic.failures() == []
        busy.wait(lambda: busy.database.sessions().total() >= BUSY_CONNECTIONS, "the pool to grow")
        busy.database.end_slowness()
        busy.wait_for_effects(burst)
        busy.run_for(60)

        surplus = []
        for _ in range(9):  # a background job may hold another connection for a moment
            surplus.append(busy.database.sessions().total() - idle.database.sessions().total())
            idle.run_for(0.25)
        assert statistics.median(surplus) <= 0
