"""The proof on a cluster that loses processes and servers.

Times are generous: a Kafka group notices a killed member after its session (6 s at least), a cluster a killed server as
late.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable

import pytest

from tests.integrations.proving.test_prove import BROKEN, PROVE, prove
from tests.support.servers.cluster import Cluster
from tests.support.servers.rabbitmq import RabbitmqCluster

NONE_WRONG = dict.fromkeys(("lost", "doubled", "reordered", "phantom", "false_confirms", "unbalanced", "crashes"), 0)
OPTIONS: dict[str, str] = {
    "kafka": "?session_timeout_seconds=6&partitions=6",
    "rabbitmq": "",
    "redis": "",
    "valkey": "",
}
WHOLE = {"kafka": "whole", "rabbitmq": "breakable_rabbitmq", "redis": "breakable_redis", "valkey": "breakable_valkey"}


def on_clusters(*names: str) -> pytest.MarkDecorator:
    """A test of every cluster: of these always, of the others as a long form."""
    marks = {name: [pytest.mark.xdist_group(name), *([] if name in names else [pytest.mark.soak])] for name in OPTIONS}
    parameters = [pytest.param(name, marks=marks[name]) for name in OPTIONS]
    return pytest.mark.parametrize("cluster", parameters, indirect=True)


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Cluster:
    """Made whole again afterwards."""
    found = request.getfixturevalue(WHOLE[request.param])
    assert isinstance(found, Cluster)
    return found


def url(cluster: Cluster) -> str:
    """For groups that notice a killed member as soon as the broker lets them."""
    management = f"?management_url={cluster.management_url}" if isinstance(cluster, RabbitmqCluster) else ""
    return cluster.url + OPTIONS[cluster.name] + management


def kill_broker(cluster: Cluster) -> str:
    """The command that the proof kills servers with."""
    return f"{sys.executable} -m tests.support.servers {cluster.name}"


@on_clusters("kafka", "rabbitmq", "valkey")
def test_processes_and_a_server_are_killed_and_nothing_is_lost_doubled_or_reordered(cluster: Cluster) -> None:
    code, counters = prove(
        *("--broker", url(cluster), "--messages", "200", "--kill-every", "1"),
        *("--kill-broker", kill_broker(cluster), "--kill-broker-every", "5"),
        timeout=580,
    )

    assert {name: counters[name] for name in NONE_WRONG} == NONE_WRONG
    assert code == 0
    assert counters["broker_kills"] >= 1
    assert counters["kills"] >= 5
    assert counters["confirmed"] == counters["committed"] == counters["effects"] == 190


@pytest.mark.soak  # test_prove.py has the short form
@on_clusters("kafka")
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_caught(cluster: Cluster, rule: str, counter: str) -> None:
    code, counters = prove(
        "--broker", url(cluster), "--break", rule, "--messages", "300", "--deadline", "8", timeout=580
    )

    assert code == 1
    assert counters[counter] > 0


# Both signals take the same way, as test_prove.py shows, and whatever the cluster is
@pytest.mark.soak
@on_clusters("redis")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interruption_starts_the_server_that_was_killed(cluster: Cluster, number: int) -> None:
    arguments = ("--broker", url(cluster), "--messages", "100000", "--kill-broker", kill_broker(cluster))
    process = subprocess.Popen(
        [*PROVE, *arguments, "--kill-broker-every", "1"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    wait_until(lambda: not all(server.running for server in cluster.servers))
    process.send_signal(number)
    said, _ = process.communicate(timeout=120)

    assert all(server.running for server in cluster.servers)
    assert process.returncode == 130
    assert "kills (broker kills: 1)" in said


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
