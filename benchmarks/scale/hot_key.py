"""The latency of other topics while a burst of orders with one key passes through the relay."""

from __future__ import annotations

from collections.abc import Mapping

from tests.support.run import supervised_run
from tests.support.servers.cluster import Cluster
from tests.support.servers.nats import NatsCluster
from tests.system.scale import checker
from tests.system.scale.database import database_server
from tests.system.scale.deployment import Deployment
from tests.system.scale.traffic import Traffic

from benchmarks.deploy.service import CLUSTERS as DEPLOY_CLUSTERS, direct
from benchmarks.figures import MIN_ROUNDS, OURS, Figures
from benchmarks.scale.versions import VERSIONS, released_version

CLUSTERS: Mapping[str, type[Cluster]] = {**DEPLOY_CLUSTERS, "nats": NatsCluster}
TOPICS = 30
HOT_TOPIC = 0
BURST = 500
RATE = 20
CLIENTS = 16
PAUSE_SECONDS = 3.0
START_TIMEOUT_SECONDS = 300.0

ALONE = "latencies alone, ms"
BESIDE = "latencies beside the burst, ms"
BURST_SECONDS = "time until the burst's last effect, s"


class _BurstTraffic(Traffic):
    def send_burst(self, count: int) -> list[int]:
        """Commit orders with one key in one transaction, and return their numbers."""
        return self._request([(HOT_TOPIC, "hot")] * count, is_slow=False)


def _run_round(deployment: Deployment, traffic: _BurstTraffic, name: str, figures: Figures) -> None:
    earlier = set(traffic.accepted())
    deployment.run_for(PAUSE_SECONDS)
    alone = traffic.accepted().keys() - earlier

    burst = set(traffic.send_burst(BURST))
    earlier = set(traffic.accepted())
    deployment.wait_for_effects(burst)
    beside = traffic.accepted().keys() - earlier
    deployment.wait_for_effects(traffic.accepted())

    latencies = deployment.database.latencies
    figures.samples.setdefault(f"{ALONE}: {name}", []).append(latencies(alone))
    figures.samples.setdefault(f"{BESIDE}: {name}", []).append(latencies(beside))
    figures.add(f"{BURST_SECONDS}: {name}", max(latencies(burst)) / 1000)


def _take_turn(deployment: Deployment, name: str, figures: Figures, rounds: int) -> None:
    worker = deployment.start_probed_worker("--relay")
    deployment.wait(worker.is_ready, f"{worker.name} to be ready", START_TIMEOUT_SECONDS)
    producer = deployment.start_producer()
    deployment.wait_until_ready(producer)
    traffic = _BurstTraffic([topic for topic in range(deployment.topics) if topic != HOT_TOPIC], series=1)
    traffic.add(producer)

    with traffic.steady(CLIENTS, RATE):
        _run_round(deployment, traffic, name, Figures())  # a warm-up
        for _ in range(rounds):
            _run_round(deployment, traffic, name, figures)

    accepted = traffic.accepted()
    deployment.wait_for_effects(accepted)
    deployment.stop(producer, worker)
    assert not traffic.failures(), traffic.failures()

    if name == OURS:
        wrong = checker.wrong_effects(accepted, deployment.database.effects())
        figures.violations += [f"{len(numbers)} orders were {kind}" for kind, numbers in wrong.items()]


def measure(broker: str, quick: bool) -> Figures:
    """Measure both versions on new servers."""
    figures = Figures(versions=released_version())
    with supervised_run(), database_server() as server:
        cluster = CLUSTERS[broker].shared()  # it ends with the supervised run
        cluster.wait_until_healthy()
        if broker == "kafka" and not quick:  # otherwise the first version would meet JVMs that are still warming up
            with direct(cluster, server, TOPICS, VERSIONS[OURS]) as deployment:
                _take_turn(deployment, OURS, Figures(), MIN_ROUNDS)

        for name, version in VERSIONS.items():
            with direct(cluster, server, 3 if quick else TOPICS, version) as deployment:
                _take_turn(deployment, name, figures, 1 if quick else MIN_ROUNDS)
    return figures
