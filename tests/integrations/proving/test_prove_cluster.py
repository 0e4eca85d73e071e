"""`reliamq prove` on a cluster, while processes and brokers are killed.

The timeouts are long, because Kafka needs at least six seconds to detect a killed consumer or broker.
"""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from tests.integrations.proving.test_prove import BROKEN, PROVE, prove
from tests.support.servers.cluster import Cluster
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import wait_until

NO_VIOLATIONS = dict.fromkeys(("lost", "doubled", "reordered", "phantom", "false_confirms", "unbalanced", "crashes"), 0)
OPTIONS: dict[str, str] = {
    "kafka": "?session_timeout_seconds=6&partitions=6",
    "rabbitmq": "",
    "redis": "",
    "valkey": "",
}
BREAKABLE = {
    "kafka": "breakable_kafka",
    "rabbitmq": "breakable_rabbitmq",
    "redis": "breakable_redis",
    "valkey": "breakable_valkey",
}


def on_clusters(*names: str) -> pytest.MarkDecorator:
    """Run a test on these clusters in `make test-full`, and on the others in `make soak`."""
    marks = {
        name: [pytest.mark.xdist_group(name), pytest.mark.full if name in names else pytest.mark.soak]
        for name in OPTIONS
    }
    parameters = [pytest.param(name, marks=marks[name]) for name in OPTIONS]
    return pytest.mark.parametrize("cluster", parameters, indirect=True)


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Cluster:
    """A cluster whose servers are restarted after the test."""
    found = request.getfixturevalue(BREAKABLE[request.param])
    assert isinstance(found, Cluster)
    return found


def url(cluster: Cluster) -> str:
    """Return a URL with which a consumer group detects a killed consumer as early as the broker allows."""
    management = f"?management_url={cluster.management_url}" if isinstance(cluster, RabbitmqCluster) else ""
    return cluster.url + OPTIONS[cluster.name] + management


def kill_broker(cluster: Cluster) -> str:
    """Return the command for `--kill-broker`."""
    return f"{sys.executable} -m tests.support.servers {cluster.name}"


@on_clusters("kafka", "rabbitmq", "valkey")
def test_processes_and_a_server_are_killed_and_nothing_is_lost_doubled_or_reordered(cluster: Cluster) -> None:
    code, counters = prove(
        *("--broker", url(cluster), "--messages", "200", "--kill-every", "1"),
        *("--kill-broker", kill_broker(cluster), "--kill-broker-every", "5"),
        timeout=580,
    )

    assert {name: counters[name] for name in NO_VIOLATIONS} == NO_VIOLATIONS
    assert code == 0
    assert counters["broker_kills"] >= 1
    assert counters["kills"] >= 5
    assert counters["confirmed"] == counters["committed"] == counters["effects"] == 190


@pytest.mark.soak  # test_prove.py has a faster variant
@on_clusters("kafka")
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_caught(cluster: Cluster, rule: str, counter: str) -> None:
    code, counters = prove(
        "--broker", url(cluster), "--break", rule, "--messages", "300", "--deadline", "8", timeout=580
    )

    assert code == 1
    assert counters[counter] > 0


@pytest.mark.soak
@on_clusters("redis")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interruption_restarts_the_killed_server(cluster: Cluster, number: int) -> None:
    arguments = ("--broker", url(cluster), "--messages", "100000", "--kill-broker", kill_broker(cluster))
    process = subprocess.Popen(
        [*PROVE, *arguments, "--kill-broker-every", "1"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    wait_until(lambda: not all(server.running for server in cluster.servers))
    process.send_signal(number)
    output, _ = process.communicate(timeout=120)

    assert all(server.running for server in cluster.servers)
    assert process.returncode == 130
    assert "kills (broker kills: 1)" in output
