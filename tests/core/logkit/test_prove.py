"""`reliamq prove` on the log-based brokers, while processes and servers are killed."""

from __future__ import annotations

import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.integrations.proving.test_prove import prove
from tests.integrations.proving.test_prove_cluster import NO_VIOLATIONS
from tests.support.fixtures.postgresql import PostgresqlBroker
from tests.support.servers.nats import NatsCluster
from tests.support.tiers import soak

pytestmark = [pytest.mark.full, pytest.mark.parametrize("seed", [1, *soak(*range(2, 11))])]


def check(url: str, seed: int, *extra_options: str) -> dict[str, int]:
    options = ("--seed", str(seed), "--seconds", "8", "--kill-every", "1", *extra_options)
    code, counters = prove("--broker", f"{url}?member_timeout_seconds=2", *options, timeout=580)

    assert {name: counters[name] for name in NO_VIOLATIONS} == NO_VIOLATIONS
    assert (code, counters["kills"] >= 3) == (0, True)
    assert counters["committed"] == counters["effects"] > 0
    return counters


@pytest.mark.xdist_group("nats")
def test_on_nats_nothing_is_lost_duplicated_or_reordered_while_servers_are_killed(nats: NatsCluster, seed: int) -> None:
    counters = check(
        nats.url, seed, "--kill-broker", f"{sys.executable} -m tests.support.servers nats", "--kill-broker-every", "3"
    )

    assert counters["broker_kills"] >= 1


@pytest.mark.xdist_group("postgresql")
@pytest.mark.soak
def test_on_postgresql_nothing_is_lost_duplicated_or_reordered_while_it_restarts(
    postgresql: PostgresqlBroker, seed: int
) -> None:
    (server,) = postgresql.servers
    restarts = 0
    with ThreadPoolExecutor(1) as pool:  # the server must be started from this thread
        proof = pool.submit(check, postgresql.url, seed)
        while restarts < 2 and not wait([proof], timeout=4).done:
            server.kill() if (seed + restarts) % 2 else server.stop()
            time.sleep(0.5)
            server.start()
            restarts += 1

    proof.result()
    assert restarts == 2
