"""Redis and Valkey servers on 127.0.0.1, in three deployments.

These are a primary with a replica (the pair), a second pair that three Sentinels monitor, and a Cluster of three
primaries with one replica each.
"""

from __future__ import annotations

import json
import secrets
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self
from urllib.parse import quote

import trustme
from redis import Redis
from redis.backoff import NoBackoff
from redis.exceptions import RedisError
from redis.retry import Retry

from tests.support.installing import program
from tests.support.servers.cluster import (
    PASSWORD,
    PORTS_FILE,
    USER,
    Cluster,
    certificate_with_key,
    free_ports,
)
from tests.support.servers.process import ServerProcess, wait_for_servers
from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["PASSWORD", "SERVICE", "USER", "Ports", "Redis7Pair", "RedisPair", "RedisServers", "ValkeyServers"]

SERVICE = "reliamq"  # the name under which the Sentinels monitor their primary
PAIR = ("primary", "replica")
MONITORED = ("monitored-1", "monitored-2")
SENTINELS = ("sentinel-1", "sentinel-2", "sentinel-3")
NODES = ("node-1", "node-2", "node-3", "node-4", "node-5", "node-6")
SLOTS = ("0-5460", "5461-10922", "10923-16383")  # of the first three nodes; the other three are their replicas
PROBE_TIMEOUT_SECONDS = 2.0

USERS = f"""\
user default on nopass ~* &* +@all
user {USER} on >{PASSWORD} ~* &* +@all
"""

# Replication starts without a delay. Snapshots are off, because the append-only file has all data.
SETTINGS = f"""\
port {{plain}}
bind 127.0.0.1
protected-mode no
appendonly yes
appendfsync always
save ""
maxmemory-policy noeviction
repl-diskless-sync-delay 0
repl-ping-replica-period 1
replica-announce-ip 127.0.0.1
masteruser {USER}
masterauth {PASSWORD}
enable-debug-command local
{USERS}"""

SECURE_SETTINGS = """\
tls-port {secure}
tls-cert-file server.pem
tls-key-file server.pem
tls-ca-cert-file ../authority.pem
tls-auth-clients no
"""

CLUSTER_SETTINGS = """\
cluster-enabled yes
cluster-port {bus}
cluster-node-timeout 2000
cluster-announce-ip 127.0.0.1
"""

SENTINEL_SETTINGS = f"""\
port {{plain}}
bind 127.0.0.1
protected-mode no
sentinel myid {{identity}}
sentinel announce-ip 127.0.0.1
sentinel announce-port {{plain}}
sentinel monitor {SERVICE} 127.0.0.1 {{primary}} 2
sentinel down-after-milliseconds {SERVICE} 1500
sentinel failover-timeout {SERVICE} 5000
sentinel parallel-syncs {SERVICE} 1
sentinel auth-user {SERVICE} {USER}
sentinel auth-pass {SERVICE} {PASSWORD}
sentinel known-replica {SERVICE} 127.0.0.1 {{replica}}
{USERS}"""

KNOWN_SENTINEL = f"sentinel known-sentinel {SERVICE} 127.0.0.1 {{}} {{}}\n"

# In milliseconds. With the defaults, a former primary is demoted 8 to 18 s after its restart, and a Sentinel that was
# stalled stays in TILT mode for 30 s.
SENTINEL_PERIODS = ("info-period", 1000, "publish-period", 500, "tilt-period", 2000)


@dataclass(frozen=True)
class Ports:
    """The ports that are reserved for one server.

    Attributes:
        plain: For clients without TLS.
        proxied: For a test's proxy in front of `plain`.
        secure: For clients with TLS.
        bus: For the other nodes of the Cluster.
    """

    plain: int
    proxied: int
    secure: int
    bus: int


class RedisPair(Cluster):
    """A primary with one replica, which is the smallest deployment that offers the default durability."""

    name = "redis-pair"
    product: ClassVar[str] = "redis"
    package: ClassVar[str] = "redis"
    has_waitaof: ClassVar[bool] = True
    server_names: ClassVar[tuple[str, ...]] = PAIR
    port_range: ClassVar[range] = range(16_000, 18_000)

    def __init__(self, folder: Path, ports: dict[str, Ports]) -> None:
        self._by_name = {name: self._process(folder / name) for name in self.server_names}
        self.ports = {server: ports[name] for name, server in self._by_name.items()}
        self.primary = self._by_name["primary"]
        self.replica = self._by_name["replica"]
        self.data_nodes = [server for name, server in self._by_name.items() if name not in SENTINELS]
        super().__init__(folder, list(self._by_name.values()))

    @classmethod
    def of(cls, folder: Path) -> Self:
        ports = json.loads((folder / PORTS_FILE).read_text())
        return cls(folder, {name: Ports(**numbers) for name, numbers in ports.items()})

    @classmethod
    def prepare(cls, folder: Path) -> None:
        ports = {name: Ports(*free_ports(4, cls.port_range)) for name in cls.server_names}
        for name in cls.server_names:
            (folder / name).mkdir(parents=True)

        cls._configure(folder, ports)
        (folder / PORTS_FILE).write_text(json.dumps({name: vars(numbers) for name, numbers in ports.items()}))

    @classmethod
    def server_program(cls) -> str:
        """Return the path of the server, which also runs as a Sentinel."""
        return program(f"{cls.product}-server", cls.package)

    @property
    def breakable(self) -> Sequence[ServerProcess]:
        """The primary of the pair, which is the only server in `url`."""
        return [self.primary]

    @property
    def url(self) -> str:
        """The URL of the pair."""
        return self._url("", self.ports[self.primary].plain)

    @property
    def proxied_url(self) -> str:
        """The URL of the pair through the port on which a test runs a proxy."""
        return self._url("", self.ports[self.primary].proxied)

    def client(self, server: ServerProcess, timeout: float = TIMEOUT_SECONDS) -> Redis:
        """Return a client of one server or Sentinel, without retries. The caller closes it."""
        return Redis(
            host="127.0.0.1",
            port=self.ports[server].plain,
            username=USER,
            password=PASSWORD,
            socket_timeout=timeout,
            socket_connect_timeout=timeout,
            retry=Retry(NoBackoff(), 0),
        )

    def clear(self) -> None:
        """Delete all keys, in every database of every deployment."""
        wait_for_servers(self._try_to_clear, TIMEOUT_SECONDS, self.servers)

    def _try_to_clear(self) -> bool:
        try:
            with_keys = [server for server in self.data_nodes if self._execute(server, "INFO", "keyspace")]
            for server in with_keys:
                if self._info(server)["role"] == "master":
                    with self.client(server) as client:
                        client.flushall()
        except RedisError:  # a server is loading its data, or a failover is in progress
            return False
        return not with_keys

    def _is_ready(self) -> bool:
        try:
            return all(map(self._is_linked, self.data_nodes))
        except RedisError:
            return False

    def _is_replicated(self) -> bool:
        try:
            return self._info(self.primary)["role"] == "master" and self._are_pairs([self.primary, self.replica])
        except RedisError:
            return False

    def _is_linked(self, server: ServerProcess) -> bool:
        """Return whether a server has loaded its data and, if it is a replica, is connected to its primary."""
        info = self._info(server)
        return not info["loading"] and info.get("master_link_status", "up") == "up"

    def _are_pairs(self, servers: Sequence[ServerProcess]) -> bool:
        """Return whether each primary has one replica that is in sync, and all data is on disk."""
        infos = {self.ports[server].plain: self._info(server) for server in servers}
        replicas = [info for info in infos.values() if info["role"] == "slave"]
        followed = {info["master_port"] for info in replicas}
        return (
            len(infos) == 2 * len(replicas) == 2 * len(followed)
            and all(_is_in_sync(replica, infos.get(replica["master_port"], {})) for replica in replicas)
            and all(_is_on_disk(info) for info in infos.values())
        )

    def _info(self, server: ServerProcess) -> dict[str, Any]:
        info: dict[str, Any] = self._execute(server, "INFO")
        return info

    def _execute(self, server: ServerProcess, *command: str | int) -> Any:
        with self.client(server, PROBE_TIMEOUT_SECONDS) as client:
            return client.execute_command(*command)

    def _url(self, suffix: str, *ports: int) -> str:
        addresses = ",".join(f"127.0.0.1:{port}" for port in ports)
        return f"{self.product}{suffix}://{quote(USER, safe='')}:{quote(PASSWORD, safe='')}@{addresses}"

    @classmethod
    def _configure(cls, folder: Path, ports: dict[str, Ports]) -> None:
        _write_pair(folder, ports, PAIR, SETTINGS)

    @classmethod
    def _process(cls, folder: Path) -> ServerProcess:
        mode = ["--sentinel"] if folder.name in SENTINELS else []
        return ServerProcess(f"{cls.name} {folder.name}", folder, [cls.server_program(), "server.conf", *mode])


class Redis7Pair(RedisPair):
    """A pair of Redis 7.0, the last version without WAITAOF."""

    name = "redis-7"
    package = "redis-7"
    has_waitaof = False


class RedisServers(RedisPair):
    """All three deployments. The pair also accepts TLS.

    Attributes:
        sentinels: The three Sentinels.
        sentinel_pair: The servers that they monitor, the initial primary first.
        cluster_nodes: The three initial primaries, followed by their replicas in the same order.
    """

    name = "redis"
    server_names = (*PAIR, *MONITORED, *SENTINELS, *NODES)

    def __init__(self, folder: Path, ports: dict[str, Ports]) -> None:
        super().__init__(folder, ports)
        self.sentinels = [self._by_name[name] for name in SENTINELS]
        self.sentinel_pair = [self._by_name[name] for name in MONITORED]
        self.cluster_nodes = [self._by_name[name] for name in NODES]

    @property
    def secure_url(self) -> str:
        """The URL of the pair over TLS."""
        return self._url("s", self.ports[self.primary].secure)

    @property
    def sentinel_url(self) -> str:
        """The URL of the pair that the Sentinels monitor."""
        return f"{self._url('+sentinel', *(self.ports[sentinel].plain for sentinel in self.sentinels))}/{SERVICE}"

    @property
    def cluster_url(self) -> str:
        """The URL of the Cluster, with three seed nodes."""
        return self._url("+cluster", *(self.ports[node].plain for node in self.cluster_nodes[:3]))

    def current_primary(self) -> ServerProcess:
        """Return the primary that most Sentinels report. During a failover, that may be the failed one.

        Raises:
            RedisError: No Sentinel replies.
        """
        votes: Counter[int] = Counter()
        for sentinel in self.sentinels:
            with suppress(RedisError):
                votes[self._primary_port(sentinel)] += 1
        if not votes:
            raise RedisError("no Sentinel replies")

        [(port, _)] = votes.most_common(1)
        return next(server for server in self.sentinel_pair if self.ports[server].plain == port)

    def _is_ready(self) -> bool:
        try:
            for sentinel in self.sentinels:  # a restart resets the periods
                self._execute(sentinel, "SENTINEL DEBUG", *SENTINEL_PERIODS)

            return (
                super()._is_ready()
                and all(map(self._is_monitoring, self.sentinels))
                and all(map(self._sees_all_nodes, self.cluster_nodes))
            )
        except RedisError:
            return False

    def _is_replicated(self) -> bool:
        try:
            return (
                super()._is_replicated()
                and self._are_pairs(self.sentinel_pair)
                and self._info(self.current_primary())["role"] == "master"
                and self._are_pairs(self.cluster_nodes)
            )
        except RedisError:
            return False

    def _is_monitoring(self, sentinel: ServerProcess) -> bool:
        """Return whether a Sentinel sees both servers and the other Sentinels as healthy, with no failover running."""
        primary = self._execute(sentinel, "SENTINEL MASTER", SERVICE)
        replicas = self._execute(sentinel, "SENTINEL SLAVES", SERVICE)
        others = self._execute(sentinel, "SENTINEL SENTINELS", SERVICE)
        return (
            bool(primary["flags"] == "master")
            and primary["port"] == self.ports[self.current_primary()].plain
            and [(peer["flags"], peer["master-link-status"]) for peer in replicas] == [("slave", "ok")]
            # Valkey 9 keeps the flag master_down after the primary has recovered.
            and [peer["flags"].removesuffix(",master_down") for peer in others] == ["sentinel"] * (len(SENTINELS) - 1)
        )

    def _sees_all_nodes(self, node: ServerProcess) -> bool:
        """Return whether a node accepts requests, and is connected to every other node of the Cluster."""
        state = self._execute(node, "CLUSTER INFO")["cluster_state"]
        nodes = self._execute(node, "CLUSTER NODES").values()
        are_healthy = all(peer["connected"] and "fail" not in peer["flags"] for peer in nodes)
        return bool(state == "ok") and are_healthy and len(nodes) == len(NODES)

    def _primary_port(self, sentinel: ServerProcess) -> int:
        return int(self._execute(sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME", SERVICE)[1])

    @classmethod
    def _configure(cls, folder: Path, ports: dict[str, Ports]) -> None:
        _write_certificates(folder)
        _write_pair(folder, ports, PAIR, SETTINGS + SECURE_SETTINGS)
        _write_pair(folder, ports, MONITORED, SETTINGS)
        _write_sentinels(folder, ports)
        _write_cluster(folder, ports)


class ValkeyServers(RedisServers):
    """The same deployments on Valkey."""

    name = "valkey"
    product = "valkey"
    package = "valkey"
    port_range = range(18_000, 20_000)


def _is_in_sync(replica: dict[str, Any], primary: dict[str, Any]) -> bool:
    return bool(
        primary.get("role") == "master"
        and primary["connected_slaves"] == 1
        and primary["slave0"]["state"] == "online"
        and not replica["master_sync_in_progress"]
        and replica["slave_repl_offset"] >= primary["master_repl_offset"]
    )


def _is_on_disk(info: dict[str, Any]) -> bool:
    """After a full resynchronization, a replica has its data only in memory until the AOF rewrite ends."""
    return bool(
        info["aof_enabled"]
        and info["aof_last_write_status"] == "ok"
        and not info["aof_rewrite_in_progress"]
        and not info["aof_rewrite_scheduled"]
        and not info["rdb_bgsave_in_progress"]
    )


def _write_certificates(folder: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "authority.pem")
    for name in PAIR:
        (folder / name / "server.pem").write_bytes(certificate_with_key(authority))


def _write_pair(folder: Path, ports: dict[str, Ports], names: tuple[str, str], settings: str) -> None:
    primary, replica = names
    _write(folder / primary, settings.format(**vars(ports[primary])))
    _write(folder / replica, settings.format(**vars(ports[replica])) + f"replicaof 127.0.0.1 {ports[primary].plain}\n")


def _write_sentinels(folder: Path, ports: dict[str, Ports]) -> None:
    """Configure the Sentinels with their peers and the replica, which saves the time for discovery."""
    primary, replica = (ports[name].plain for name in MONITORED)
    sentinels = {name: (ports[name].plain, secrets.token_hex(20)) for name in SENTINELS}
    for name, (plain, identity) in sentinels.items():
        others = [KNOWN_SENTINEL.format(*sentinels[other]) for other in SENTINELS if other != name]
        settings = SENTINEL_SETTINGS.format(plain=plain, identity=identity, primary=primary, replica=replica)
        _write(folder / name, settings + "".join(others))


def _write_cluster(folder: Path, ports: dict[str, Ports]) -> None:
    """Configure the nodes, and write `nodes.conf` as if they had already formed the Cluster."""
    identities = [secrets.token_hex(20) for _ in NODES]
    lines = [_node_line(number, identities, ports[name]) for number, name in enumerate(NODES)]
    for name in NODES:
        _write(folder / name, (SETTINGS + CLUSTER_SETTINGS).format(**vars(ports[name])))
        known = [line.format(flag="myself," if other == name else "") for other, line in zip(NODES, lines, strict=True)]
        known.append(f"vars currentEpoch {len(SLOTS)} lastVoteEpoch 0")
        (folder / name / "nodes.conf").write_text("\n".join([*known, ""]))


def _node_line(number: int, identities: list[str], ports: Ports) -> str:
    """Return a node's line in `nodes.conf`, with a placeholder for the flag `myself`."""
    shard = number % len(SLOTS)
    start = f"{identities[number]} 127.0.0.1:{ports.plain}@{ports.bus} {{flag}}"
    end = f"0 0 {shard + 1} connected"  # last ping, last pong, configuration epoch, link state
    if number < len(SLOTS):
        return f"{start}master - {end} {SLOTS[shard]}"
    return f"{start}slave {identities[shard]} {end}"


def _write(folder: Path, settings: str) -> None:
    (folder / "server.conf").write_text(settings)
