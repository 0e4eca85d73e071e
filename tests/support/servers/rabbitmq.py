"""RabbitMQ on 127.0.0.1: a cluster of three nodes, a single node, and a cluster of the oldest supported version.

Each node listens for AMQP, for AMQP over TLS, and for the HTTP of the management plugin.
"""

from __future__ import annotations

import copy
import json
import secrets
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import ProxyHandler, Request, build_opener

import trustme
from filelock import FileLock

from tests.support.servers.cluster import (
    PASSWORD,
    PORTS_FILE,
    START_SECONDS,
    USER,
    Cluster,
    certificate_with_key,
    free_ports,
    is_listening,
)
from tests.support.servers.process import ServerDidNotStart, ServerProcess, wait_for_servers
from tests.support.servers.rabbitmq_installation import Installation, write_home
from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["PASSWORD", "USER", "OldRabbitmqCluster", "RabbitmqCluster", "RabbitmqNode"]

PORTS = range(26_000, 32_000)
MEMBER_RESTART_SECONDS = 30.0

ERLANG_OPTIONS = (
    "+S 1:1 +SDcpu 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false "
    "-kernel inet_dist_use_interface {127,0,0,1} net_ticktime 20"
)
"""For the nodes and for the command-line tools, which are Erlang nodes too."""

# The memory and disk limits are out of reach on a busy machine, because an alarm blocks every publisher.
SETTINGS = """\
listeners.tcp.1 = 127.0.0.1:{plain}
listeners.ssl.1 = 127.0.0.1:{secure}
ssl_options.cacertfile = {shared}/authority.pem
ssl_options.certfile = {folder}/server.pem
ssl_options.keyfile = {folder}/server.pem
management.tcp.ip = 127.0.0.1
management.tcp.port = {management}
loopback_users = none
load_definitions = {shared}/definitions.json
vm_memory_high_watermark.absolute = 2GB
disk_free_limit.absolute = 50MB
raft.wal_max_size_bytes = 67108864
log.file = false
log.console = true
log.console.level = warning
"""

# A node of 3.10 that was frozen for over a minute rejoins with autoheal, but never with pause_minority.
CLUSTER_SETTINGS = """\
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = rq1@localhost
cluster_formation.classic_config.nodes.2 = rq2@localhost
cluster_formation.classic_config.nodes.3 = rq3@localhost
cluster_partition_handling = autoheal
queue_leader_locator = balanced
"""

Queue = tuple[str, str]
"""The virtual host and the name."""


@dataclass(frozen=True)
class Ports:
    """The ports of one node.

    Attributes:
        epmd: Erlang's port mapper, which all nodes of a cluster share.
        distribution: For the other nodes.
        plain: AMQP.
        proxied: Reserved for a test's proxy in front of `plain`.
        secure: AMQP over TLS.
        management: The HTTP API.
    """

    epmd: int
    distribution: int
    plain: int
    proxied: int
    secure: int
    management: int


class RabbitmqCluster(Cluster):
    """Three nodes, named `rq1@localhost` to `rq3@localhost`.

    Attributes:
        nodes: The process of each node.
        ports: The ports of each node.
        virtual_host: The virtual host in this object's URLs. See `isolated`.
    """

    name = "rabbitmq"
    package = "rabbitmq"
    size = 3
    erlang_options = ERLANG_OPTIONS
    # A node that runs out of attempts to find its peers starts a cluster of its own.
    cluster_settings = f"{CLUSTER_SETTINGS}cluster_formation.discovery_retry_limit = 180\n"

    def __init__(self, folder: Path, ports: list[Ports]) -> None:
        self.ports = ports
        self.virtual_host = "/"
        self._installation = Installation(folder / "installation")

        epmd = [str(self._installation.erlang / "epmd"), "-port", str(ports[0].epmd), "-address", "127.0.0.1"]
        self.epmd = ServerProcess("epmd", folder / "epmd", epmd)
        self.nodes = [self._create_node(folder, number) for number in range(1, self.size + 1)]
        super().__init__(folder, self.nodes)

    @classmethod
    def of(cls, folder: Path) -> Self:
        return cls(folder, [Ports(**ports) for ports in json.loads((folder / PORTS_FILE).read_text())])

    @classmethod
    def prepare(cls, folder: Path) -> None:
        Installation(folder / "installation").link(cls.package)
        (folder / "epmd").mkdir()
        write_home(folder)
        _write_definitions(folder)

        (epmd,) = free_ports(1, PORTS)
        nodes = [Ports(epmd, *free_ports(5, PORTS)) for _ in range(cls.size)]
        _write_nodes(folder, nodes, SETTINGS + cls.cluster_settings)
        (folder / PORTS_FILE).write_text(json.dumps([vars(ports) for ports in nodes]))

    @property
    def addresses(self) -> list[str]:
        """The `host:port` of each node, without TLS."""
        return [f"127.0.0.1:{ports.plain}" for ports in self.ports]

    @property
    def url(self) -> str:
        return self._url("rabbitmq", [ports.plain for ports in self.ports])

    @property
    def proxied_url(self) -> str:
        """The URL with the ports on which a test runs proxies."""
        return self._url("rabbitmq", [ports.proxied for ports in self.ports])

    @property
    def secure_url(self) -> str:
        """The URL with TLS."""
        return self._url("rabbitmqs", [ports.secure for ports in self.ports])

    @property
    def management_url(self) -> str:
        """The first node's management API."""
        return self.management_urls[0]

    @property
    def management_urls(self) -> list[str]:
        """Each node's management API, without credentials."""
        return [f"http://127.0.0.1:{ports.management}" for ports in self.ports]

    @property
    def options(self) -> dict[str, object]:
        """Without `management_url`, the audit would connect to the default port, which is not the tests'."""
        return {"management_url": self.management_url}

    def url_as(self, user: str, password: str = PASSWORD) -> str:
        """Return the URL with other credentials."""
        return f"rabbitmq://{user}:{quote(password, safe='')}@{self.url.partition('@')[2]}"

    def amqp_url(self, node: int = 0) -> str:
        """Return the URL of one node, for a plain AMQP client."""
        return self._url("amqp", [self.ports[node].plain])

    def start(self) -> None:
        with FileLock(self.folder / "starting.lock"):
            self.epmd.start()
        wait_for_servers(lambda: is_listening(self.ports[0].epmd), START_SECONDS, [self.epmd])
        super().start()

    def stop(self) -> None:
        super().stop()
        self.epmd.kill()

    def control(self, node: ServerProcess, *arguments: str) -> str:
        """Run `rabbitmqctl` against a node, and return its output."""
        return _run([self._installation.scripts / "rabbitmqctl", *arguments], node)

    def evaluate(self, expression: str, node: ServerProcess | None = None) -> None:
        """Evaluate Erlang on a node, by default the first. Unlike `control`, this does not start an Erlang VM."""
        node = node or self.nodes[0]
        command = [self._installation.erlang / "erl_call", "-name", node.environment["RABBITMQ_NODENAME"], "-e"]
        command += ["-h", f"call{secrets.token_hex(8)}"]  # concurrent calls need different node names
        output = _run(command, node, stdin=f"{expression}.\n")
        assert output.startswith("{ok"), f"{expression}: {output}"

    def synchronize(self) -> None:
        """Wait until every node has applied the changes to users, policies and topology so far."""
        if self.size > 1:
            # Only Khepri, the default since 4.2, is asynchronous. Without it, the calls fail, which is ignored.
            self.evaluate("rpc:multicall(rabbit_khepri, fence, [60000])")

    def call(self, path: str, method: str = "GET", body: object = None) -> Any:
        """Send a request to the management API of the first node that responds, and return the decoded response.

        Raises:
            HTTPError: The API refused the request.
            OSError: No node responds.
        """
        *others, last = self.management_urls
        for url in others:
            try:
                return _request(url, path, method, body)
            except HTTPError:
                raise
            except OSError:
                continue
        return _request(last, path, method, body)

    def with_new_virtual_host(self) -> Self:
        """Return these servers with a new virtual host."""
        view = copy.copy(self)
        view.virtual_host = secrets.token_hex(8)
        self.call(f"vhosts/{view.virtual_host}", "PUT")  # its creator gets all permissions
        return view

    @contextmanager
    def isolated(self) -> Iterator[Self]:
        """Yield these servers with a new virtual host, which is deleted with its contents at the end."""
        view = self.with_new_virtual_host()
        try:
            self.synchronize()
            yield view
        finally:
            self.call(f"vhosts/{view.virtual_host}", "DELETE")

    @contextmanager
    def user(self, *, configure: str = ".*", write: str = ".*", read: str = ".*") -> Iterator[str]:
        """Yield the name of a temporary user with `PASSWORD`, and these permissions on the virtual host."""
        name = f"user-{secrets.token_hex(8)}"
        self.call(f"users/{name}", "PUT", {"password": PASSWORD, "tags": ""})
        try:
            permissions = {"configure": configure, "write": write, "read": read}
            self.call(f"permissions/{quote(self.virtual_host, safe='')}/{name}", "PUT", permissions)
            self.synchronize()
            yield name
        finally:
            self.call(f"users/{name}", "DELETE")

    def critical_queues(self) -> set[Queue]:
        """Return the queues that would lose their quorum with one more node.

        Raises:
            OSError: A running node does not respond.
        """
        urls = [url for node, url in zip(self.nodes, self.management_urls, strict=True) if node.running]
        return {queue for url in urls for queue in _critical_queues(url)}

    def _create_node(self, home: Path, number: int) -> ServerProcess:
        folder = home / str(number)
        ports = self.ports[number - 1]
        environment = {
            **self._installation.environment(home=home, folder=folder, data=folder / "data"),
            "ERL_AFLAGS": self.erlang_options,
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(ports.epmd),
            "RABBITMQ_NODENAME": f"rq{number}@localhost",
            "RABBITMQ_DIST_PORT": str(ports.distribution),
        }
        command = [str(self._installation.scripts / "rabbitmq-server")]
        return ServerProcess(f"rabbitmq {number}", folder, command, environment)

    def _url(self, scheme: str, ports: list[int]) -> str:
        addresses = ",".join(f"127.0.0.1:{port}" for port in ports)
        path = "" if self.virtual_host == "/" else f"/{self.virtual_host}"
        return f"{scheme}://{quote(USER, safe='')}:{quote(PASSWORD, safe='')}@{addresses}{path}"

    def _is_ready(self) -> bool:
        if not all(is_listening(ports.plain) for ports in self.ports):
            return False
        try:
            return all(_count_connected_nodes(url) == self.size for url in self.management_urls)
        except OSError:
            return False

    def _is_replicated(self) -> bool:
        """Return whether every queue would survive a node failure, except those declared with fewer members."""
        try:
            critical = self.critical_queues()
            return not critical or critical <= self._small_queues()
        except OSError:
            return False

    def _small_queues(self) -> set[Queue]:
        return {
            (queue["vhost"], queue["name"])
            for queue in self.call("queues?columns=vhost,name,arguments")
            if queue["arguments"].get("x-quorum-initial-group-size", self.size) < self.size
        }


class RabbitmqNode(RabbitmqCluster):
    """A single node."""

    name = "rabbitmq-node"
    size = 1
    cluster_settings = ""

    @property
    def options(self) -> dict[str, object]:
        return {**super().options, "replicas": 1}

    @property
    def durability(self) -> str:
        return "fsynced"

    def _is_replicated(self) -> bool:
        return True


class OldRabbitmqCluster(RabbitmqCluster):
    """Three nodes of version 3.10."""

    name = "rabbitmq-3.10"
    package = "rabbitmq-3.10"
    # A node learns a plugin's feature flags when it loads the plugin. Until then, it makes a faster peer fail to start.
    erlang_options = f"{ERLANG_OPTIONS} -eval application:load(rabbitmq_management_agent)"
    # The nodes join one at a time, under a lock, so the first need not search for long.
    cluster_settings = (
        f"{CLUSTER_SETTINGS}"
        "cluster_formation.discovery_retry_limit = 2\n"
        "cluster_formation.discovery_retry_interval = 100\n"
    )

    def wait_until_healthy(self) -> None:
        """Also restart the nodes that have stopped a queue's member for good.

        During startup, a member crashes until dead-lettering is available (`reached_max_restart_intensity`).
        """
        wait_for_servers(self._is_ready, START_SECONDS, self.servers)
        try:
            wait_for_servers(self._is_replicated, MEMBER_RESTART_SECONDS, self.servers)
        except ServerDidNotStart:
            for node in self._nodes_with_offline_members():
                node.kill()
            self.start()
            super().wait_until_healthy()

    def _nodes_with_offline_members(self) -> list[ServerProcess]:
        queues = self.call("queues?columns=members,online")
        offline = {name for queue in queues for name in {*queue.get("members", ())} - {*queue.get("online", ())}}
        return [node for node in self.nodes if node.environment["RABBITMQ_NODENAME"] in offline]


def _run(command: list[str | Path], node: ServerProcess, stdin: str = "") -> str:
    result = subprocess.run(
        command, env=node.environment, input=stdin, capture_output=True, text=True, timeout=START_SECONDS
    )
    assert result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result.stdout


def _request(url: str, path: str, method: str = "GET", body: object = None) -> Any:
    credentials = b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = Request(f"{url}/api/{path}", data, headers, method=method)  # noqa: S310  # always http

    without_proxy = build_opener(ProxyHandler({}))
    try:
        with without_proxy.open(request, timeout=TIMEOUT_SECONDS) as response:
            return json.loads(response.read() or b"null")
    except HTTPError as refusal:
        with refusal:  # it holds the connection
            refusal.body = refusal.read()
        raise


def _count_connected_nodes(url: str) -> int:
    nodes = _request(url, "nodes?columns=running,partitions")
    return sum(node["running"] and not node.get("partitions") for node in nodes)


def _critical_queues(url: str) -> set[Queue]:
    """Use a node's health check, because the members in the list of queues are seconds out of date."""
    try:
        _request(url, "health/checks/node-is-quorum-critical")
    except HTTPError as refusal:
        if refusal.code != HTTPStatus.SERVICE_UNAVAILABLE:
            raise
        return {(queue["virtual_host"], queue["name"]) for queue in json.loads(refusal.body)["queues"]}
    return set()


def _write_definitions(folder: Path) -> None:
    users = {USER: PASSWORD, "guest": "guest"}
    everything = {"vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
    definitions = {
        "vhosts": [{"name": "/"}],
        "users": [{"name": user, "password": password, "tags": ["administrator"]} for user, password in users.items()],
        "permissions": [{"user": user, **everything} for user in users],
    }
    (folder / "definitions.json").write_text(json.dumps(definitions))


def _write_nodes(shared: Path, nodes: list[Ports], settings: str) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(shared / "authority.pem")
    for number, ports in enumerate(nodes, 1):
        folder = shared / str(number)
        folder.mkdir()
        (folder / "rabbitmq.conf").write_text(settings.format(folder=folder, shared=shared, **vars(ports)))
        (folder / "server.pem").write_bytes(certificate_with_key(authority))
