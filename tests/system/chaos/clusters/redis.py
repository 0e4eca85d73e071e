"""A Valkey primary with two replicas, and a Sentinel on each of the three hosts."""

import os
from collections import Counter

from redis import Redis
from redis.backoff import NoBackoff
from redis.exceptions import RedisError
from redis.retry import Retry

from tests.support.servers.redis import SERVICE, ValkeyServers
from tests.system.chaos.clusters.base import Cluster
from tests.system.chaos.infrastructure.commands import wait_for

SERVER_PORT = 6379
SENTINEL_PORT = 26379
QUORUM = 2

_FAILOVER_LOSS = "A confirmation waits for one of the two replicas, and Sentinel may promote the other."


class RedisSentinel(Cluster):
    title = "Valkey"
    description = (
        "Valkey 9.1, a primary and two replicas with `appendonly yes`, `appendfsync always` and "
        "`min-replicas-to-write 1`. Each host also runs a Sentinel with a quorum of 2, "
        "`down-after-milliseconds 5000` and `failover-timeout 10000`."
    )
    may_lose = {  # noqa: RUF012
        "leader-followers": _FAILOVER_LOSS,
        "broker-failover": _FAILOVER_LOSS,
        "broker-disk-full": "A server exits when it cannot write, and Sentinel may promote a replica that lags behind.",
    }

    def __init__(self, network):
        super().__init__(network, [network.add_host(f"valkey-{number}", disk_megabytes=256) for number in (1, 2, 3)])

    @classmethod
    def install(cls):
        ValkeyServers.server_program()

    @property
    def url(self):
        sentinels = ",".join(host.name for host in self.hosts)
        return f"valkey+sentinel://{sentinels}/{SERVICE}"

    def launch(self, host):
        # Both programs record the current primary in their configuration, so these files are part of the data.
        server_file = host.disk.path / "server.conf"
        sentinel_file = host.disk.path / "sentinel.conf"
        if not server_file.exists():
            _write_durably(server_file, self._server_configuration(host))
            _write_durably(sentinel_file, self._sentinel_configuration(host))

        program = ValkeyServers.server_program()
        server = host.start(program, server_file)
        host.start(program, sentinel_file, "--sentinel")
        return server

    def is_healthy(self):
        try:
            primary = self._elected_primary()
            return primary is not None and all(self._is_in_service(host, primary) for host in self.hosts)
        except RedisError:
            return False

    def leader(self):
        return wait_for(self._elected_primary, "the Sentinels to agree on a primary")

    def _server_configuration(self, host):
        first_primary = self.hosts[0]
        replication = "" if host is first_primary else f"replicaof {first_primary.address} {SERVER_PORT}"
        return f"""
            bind {host.address}
            protected-mode no
            dir {host.disk.path}
            appendonly yes
            appendfsync always
            min-replicas-to-write 1
            {replication}
        """

    def _sentinel_configuration(self, host):
        return f"""
            bind {host.address}
            protected-mode no
            sentinel monitor {SERVICE} {self.hosts[0].address} {SERVER_PORT} {QUORUM}
            sentinel down-after-milliseconds {SERVICE} 5000
            sentinel failover-timeout {SERVICE} 10000
        """

    def _elected_primary(self):
        """Return the host that a quorum of Sentinels names, or None."""
        votes = Counter()
        for host in self.hosts:
            try:
                state = _execute(host, SENTINEL_PORT, "SENTINEL MASTER", SERVICE)
            except RedisError:
                continue
            votes[state["ip"]] += 1

        return next((host for host in self.hosts if votes[host.address] >= QUORUM), None)

    def _is_in_service(self, host, primary):
        return self._is_replicating(host, primary) and self._is_monitoring(host, primary)

    def _is_replicating(self, host, primary):
        info = _execute(host, SERVER_PORT, "INFO")
        # After a full synchronization, a replica is durable only when it has rewritten its append-only file.
        if info["loading"] or info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]:
            return False

        if host is primary:
            return info["role"] == "master" and info.get("min_slaves_good_slaves") == len(self.hosts) - 1
        return info.get("master_host") == primary.address and info["master_link_status"] == "up"

    def _is_monitoring(self, host, primary):
        """Return whether the host's Sentinel could take part in a failover."""
        state = _execute(host, SENTINEL_PORT, "SENTINEL MASTER", SERVICE)
        replicas = _execute(host, SENTINEL_PORT, "SENTINEL SLAVES", SERVICE)
        info = _execute(host, SENTINEL_PORT, "INFO")

        others = len(self.hosts) - 1
        return (
            (state["ip"], state["flags"], state["num-other-sentinels"]) == (primary.address, "master", others)
            and [(replica["flags"], replica["master-link-status"]) for replica in replicas]
            == [("slave", "ok")] * others
            and not info["sentinel_tilt"]
        )


def _execute(host, port, *command):
    with Redis(host.address, port, socket_timeout=2, socket_connect_timeout=2, retry=Retry(NoBackoff(), 0)) as client:
        return client.execute_command(*command)


def _write_durably(path, text):
    with path.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
