"""What an idle service costs on one broker. reliamq, its last release and a peer start in turn, and idle together."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from importlib import metadata
from urllib.parse import urlencode, urlsplit

import psycopg
from tests.support.run import supervised_run
from tests.support.servers.cluster import Cluster
from tests.support.servers.postgresql import PostgresqlServer
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.system.scale.database import ROLE, database_server
from tests.system.scale.deployment import Deployment, deployed
from tests.system.scale.processes import Process
from tests.system.scale.traffic import Traffic

from benchmarks.figures import Figures
from benchmarks.scale.brokers import CLUSTERS, find_broker
from benchmarks.scale.versions import VERSIONS, released_version

PEERS = dict.fromkeys(CLUSTERS, "FastStream") | {"postgresql": "pgqueuer"}

CPU = "CPU, % of a core"
STATEMENTS = "Statements per second"
DATABASE_CONNECTIONS = "Database connections"
BROKER_CONNECTIONS = "Broker connections"
FIRST_START = "First start, s"
FIRST_MESSAGE = "First message, ms"
OTHER_FIRST_MESSAGES = "First on other topics, ms"

OTHER_TOPICS = 5
CONNECTION_SAMPLES = 5
_OF_THE_SERVICE = f"""
    FROM pg_stat_statements
    WHERE userid = '{ROLE}'::regrole AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
STATEMENT_COUNT = f"SELECT coalesce(sum(calls), 0)::float8 {_OF_THE_SERVICE}"
STATEMENT_LIST = f"SELECT array(SELECT calls || ' x ' || query {_OF_THE_SERVICE} ORDER BY calls DESC)"


@dataclass(frozen=True)
class Size:
    """The number of topics, the time from the last message to the measurement, and the length of the measurement."""

    topics: int
    settling_seconds: float
    seconds: float


REAL = Size(topics=30, settling_seconds=40, seconds=30)
QUICK = Size(topics=3, settling_seconds=1, seconds=3)


@dataclass(frozen=True)
class Service:
    deployment: Deployment
    process: Process

    def totals(self) -> dict[str, float]:
        return {CPU: 100 * self.process.cpu_seconds(), STATEMENTS: self.deployment.database.query(STATEMENT_COUNT)}


class IdleComparison:
    """The services on one broker. They run until `stack` closes. Without a cluster, PostgreSQL is the broker."""

    def __init__(
        self, broker: str, cluster: Cluster | None, server: PostgresqlServer, size: Size, stack: ExitStack
    ) -> None:
        self._broker = broker
        self._cluster = cluster
        self._server = server
        self._size = size
        self._stack = stack
        self._services: dict[str, Service] = {}
        self._figures = Figures()

    def run(self) -> Figures:
        self._start_peer()  # first, so that it warms up the broker for both timed starts
        for name, version in VERSIONS.items():
            self._start_reliamq(name, version)
        producers = self._use_every_topic()

        time.sleep(self._size.settling_seconds)
        self._measure_rates()
        self._count_connections()
        for topic in range(self._size.topics)[: 1 + OTHER_TOPICS]:
            for name, traffic in producers.items():
                self._measure_latency(name, traffic, topic)

        for service in self._services.values():
            service.deployment.wait_until_ready(service.process)
        return self._figures

    def _start_peer(self) -> None:
        deployment = self._stack.enter_context(deployed(f"idle-{self._broker}-peer", self._server, self._size.topics))
        process = deployment.start("peer", [sys.executable, "-m", "benchmarks.scale.idle_peer", self._broker])
        deployment.wait_until_ready(process)
        self._services[PEERS[self._broker]] = Service(deployment, process)

    def _start_reliamq(self, name: str, version: str) -> None:
        cluster = self._cluster
        if isinstance(cluster, RabbitmqCluster):  # the topics of a virtual host share their metadata
            cluster = cluster.with_new_virtual_host()
        broker = (f"{cluster.url}?{urlencode(cluster.options)}".rstrip("?"), cluster.durability) if cluster else ()
        deployment = self._stack.enter_context(
            deployed(f"idle-{self._broker}-{version}", self._server, self._size.topics, *broker, version=version)
        )

        started = time.monotonic()
        process = deployment.start_worker("--relay")
        deployment.wait_until_ready(process)
        self._figures.add(f"{FIRST_START}: {name}", time.monotonic() - started)
        self._services[name] = Service(deployment, process)

    def _use_every_topic(self) -> Mapping[str, Traffic]:
        """Prove that all subscriptions work, and return the connection to each version's producer."""
        topics = range(self._size.topics)
        processes = {name: self._services[name].deployment.start_producer() for name in VERSIONS}
        producers = {name: Traffic(topics) for name in VERSIONS}
        for name, traffic in producers.items():
            deployment = self._services[name].deployment
            deployment.wait_until_ready(processes[name])
            traffic.add(processes[name])
            deployment.wait_for_effects([number for topic in topics for number in traffic.send(topic, "key")])
            assert not traffic.failures(), traffic.failures()
        return producers

    def _measure_rates(self) -> None:
        with psycopg.connect(self._server.url("template1")) as connection:
            connection.execute("SELECT pg_stat_statements_reset()")

        started = time.monotonic()
        before = {name: service.totals() for name, service in self._services.items()}
        time.sleep(self._size.seconds)
        elapsed = time.monotonic() - started

        for name, service in self._services.items():
            for metric, total in service.totals().items():
                self._figures.add(f"{metric}: {name}", (total - before[name][metric]) / elapsed)
            statements = service.deployment.database.query(STATEMENT_LIST)
            (service.deployment.folder / "statements.log").write_text("\n\n".join(statements))

    def _count_connections(self) -> None:
        ports = {DATABASE_CONNECTIONS: [self._server.port]}
        if self._cluster:
            addresses = urlsplit(self._cluster.url).netloc.split(",")
            ports[BROKER_CONNECTIONS] = [int(address.rpartition(":")[2]) for address in addresses]

        for _ in range(CONNECTION_SAMPLES):
            for name, service in self._services.items():
                for metric in ports:
                    self._figures.add(f"{metric}: {name}", service.process.connections(ports[metric]))
            time.sleep(0.3)

    def _measure_latency(self, name: str, traffic: Traffic, topic: int) -> None:
        deployment = self._services[name].deployment
        numbers = traffic.send(topic, "key")
        assert numbers, traffic.failures()
        time.sleep(0.3)  # so that the observer's queries do not delay the message

        deployment.wait_for_effects(numbers)
        metric = OTHER_FIRST_MESSAGES if topic else FIRST_MESSAGE
        self._figures.add(f"{metric}: {name}", *deployment.database.latencies(numbers))


def measure(broker: str, quick: bool) -> Figures:
    versions = released_version() | {PEERS[broker]: metadata.version(PEERS[broker])}
    with supervised_run(), database_server(shared_preload_libraries="pg_stat_statements") as server:
        with psycopg.connect(server.url("template1")) as connection:
            connection.execute("CREATE EXTENSION pg_stat_statements")
            versions["PostgreSQL"] = connection.info.parameter_status("server_version")

        cluster = CLUSTERS[broker].shared() if broker in CLUSTERS else None  # it ends with the supervised run
        if cluster:
            cluster.wait_until_healthy()
            running = find_broker(broker)
            versions[running.title] = asyncio.run(running.version())

        with ExitStack() as stack:
            figures = IdleComparison(broker, cluster, server, QUICK if quick else REAL, stack).run()

    figures.versions |= versions
    return figures
