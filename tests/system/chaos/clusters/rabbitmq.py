"""A RabbitMQ cluster."""

import json
from base64 import b64encode
from collections import Counter
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection, HTTPException

from tests.support.installing import program
from tests.support.load import RATE
from tests.support.servers.rabbitmq_installation import Installation, write_home
from tests.system.chaos.clusters.base import Cluster, DamagedData
from tests.system.chaos.infrastructure.commands import SetupError, execute, wait_for
from tests.system.chaos.infrastructure.sandbox import SCRATCH

AMQP_PORT = 5672
MANAGEMENT_PORT = 15672
CREDENTIALS = "chaos:chaos"
INSTALLATION = Installation(SCRATCH / "rabbitmq")
ERLANG_OPTIONS = "+S 1:1 +SDcpu 1:1 +sbwt none +sbwtdcpu none +sbwtdio none"

DAMAGED_SEGMENT = b"exit:{missing_key"

SETTINGS = """\
default_user = chaos
default_pass = chaos
cluster_partition_handling = pause_minority
net_ticktime = 15
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = rabbit@rabbitmq-1
cluster_formation.classic_config.nodes.2 = rabbit@rabbitmq-2
cluster_formation.classic_config.nodes.3 = rabbit@rabbitmq-3
cluster_formation.discovery_retry_limit = 180
log.file = false
log.console = true
"""


class Rabbitmq(Cluster):
    title = "RabbitMQ"
    description = (
        "RabbitMQ 4.2, three nodes with `cluster_partition_handling = pause_minority` and `net_ticktime = 15`, "
        "and `heartbeat_seconds=5` in reliamq's URL. The operator restarts a node that reports a partition after it "
        "was frozen, because `pause_minority` does not cover that case, and all nodes after their disks were full. "
        "A full disk sometimes corrupts quorum queues for good; the operator then wipes the cluster."
    )

    def __init__(self, network):
        hosts = [network.add_host(f"rabbitmq-{number}", disk_megabytes=512) for number in (1, 2, 3)]
        super().__init__(network, hosts)

        self._victim = None
        self._is_rebuilding = False
        INSTALLATION.link("rabbitmq")

        for host in hosts:
            (host.folder / "rabbitmq.conf").write_text(SETTINGS)
            write_home(host.folder, cookie="chaos")

    @classmethod
    def install(cls):
        program("rabbitmq-server", "rabbitmq")

    @property
    def url(self):
        servers = ",".join(host.name for host in self.hosts)
        management_url = f"http://{self.hosts[0].name}:{MANAGEMENT_PORT}"
        heartbeat = "" if RATE else "heartbeat_seconds=5&"
        return f"rabbitmq://{CREDENTIALS}@{servers}?{heartbeat}management_url={management_url}"

    def launch(self, host):
        environment = {
            **INSTALLATION.environment(home=host.folder, folder=host.folder, data=host.disk.path),
            "RABBITMQ_NODENAME": _node_name(host),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG_OPTIONS,
        }
        return host.start(INSTALLATION.scripts / "rabbitmq-server", environment=environment)

    def wipe(self):
        super().wipe()
        self._is_rebuilding = True

    def start(self):
        super().start()
        self._is_rebuilding = False

        # A new node does not fsync its feature flags or its initial metadata, without which it cannot start again.
        for host in self.hosts:
            execute("sync", "--file-system", host.disk.path)

    def is_healthy(self):
        return all(self._sees_whole_cluster(host) and _may_stop(host) for host in self.hosts)

    def leader(self):
        queues = wait_for(lambda: _management_page(self.hosts[0], "queues?columns=name,node"), "the list of queues")
        leaders = Counter(queue["node"] for queue in queues if not queue["name"].startswith("reliamq."))
        self._victim = max(self.hosts, key=lambda host: leaders[_node_name(host)])
        return self._victim

    @contextmanager
    def full_disks(self):
        """Restart all nodes at the end, because a surviving node may have stopped its metadata store or replicas."""
        with ExitStack() as stack:
            for host in self.hosts:
                stack.enter_context(host.disk.full())
            yield
            self.kill()

        try:
            self.start()
        except SetupError as error:
            if any(DAMAGED_SEGMENT in host.log.read_bytes() for host in self.hosts):
                raise DamagedData("the logs of quorum queues are corrupt") from error
            raise

    def _supervise(self):
        if self._victim and any(map(_reports_partition, self.hosts)):
            self.stop_server(self._victim)
            self._victim = None

        is_healthy = super()._supervise()
        if not is_healthy and self._is_rebuilding and all(map(self._sees_whole_cluster, self.hosts)):
            self._grow_queues()
        return is_healthy

    def _grow_queues(self):
        """Follow the runbook: a queue that was declared while the cluster was forming has too few members."""
        selection = json.dumps({"vhost_pattern": ".*", "queue_pattern": r"^reliamq\.", "strategy": "all"})
        for host in self.hosts:
            _management_page(host, f"queues/quorum/replicas/on/{_node_name(host)}/grow", post=selection)

    def _sees_whole_cluster(self, host):
        if not _management_page(host, f"health/checks/port-listener/{AMQP_PORT}"):
            return False

        nodes = _management_page(host, "nodes?columns=name,running,partitions") or []
        connected = [node for node in nodes if node["running"] and not node.get("partitions")]
        return len(connected) == len(self.hosts)


def _may_stop(host):
    return _management_page(host, "health/checks/node-is-quorum-critical")


def _node_name(host):
    return f"rabbit@{host.name}"


def _reports_partition(host):
    nodes = _management_page(host, "nodes?columns=name,partitions") or []
    return any(node.get("partitions") for node in nodes)


def _management_page(host, path, *, post=None):
    connection = HTTPConnection(host.address, MANAGEMENT_PORT, timeout=10)
    authorization = f"Basic {b64encode(CREDENTIALS.encode()).decode()}"
    headers = {"Authorization": authorization, "Content-Type": "application/json"}
    try:
        connection.request("POST" if post else "GET", f"/api/{path}", post, headers)
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    except OSError, HTTPException:
        return None
    finally:
        connection.close()
