"""Finds the current roles of the servers behind Sentinel and in a Cluster."""

from collections.abc import Sequence
from typing import Any

from redis import Redis
from redis.exceptions import RedisError

from tests.support.servers.process import ServerProcess
from tests.support.servers.redis import PASSWORD, USER, RedisPair, RedisServers


def execute(servers: RedisPair, server: ServerProcess, *command: str | int) -> Any:
    with servers.client(server) as client:
        return client.execute_command(*command)


def is_primary(servers: RedisServers, server: ServerProcess) -> bool:
    try:
        return execute(servers, server, "ROLE")[0] == b"master"
    except RedisError:
        return False


def primaries(servers: RedisServers, nodes: Sequence[ServerProcess]) -> list[ServerProcess]:
    return [node for node in nodes if is_primary(servers, node)]


def monitored_pair(servers: RedisServers) -> tuple[ServerProcess, ServerProcess]:
    """Return the primary and the replica that the Sentinels monitor."""
    primary = servers.current_primary()
    [replica] = [server for server in servers.sentinel_pair if server is not primary]
    return primary, replica


def shard_of(servers: RedisServers, key: str) -> tuple[ServerProcess, ServerProcess]:
    """Return the Cluster node that serves a key, and its replica."""
    slot = execute(servers, servers.cluster_nodes[0], "CLUSTER KEYSLOT", key)
    by_port = {servers.ports[node].plain: node for node in servers.cluster_nodes}
    [primary] = [by_port[node[1]] for first, last, node, *_ in cluster_slots(servers) if first <= slot <= last]

    # CLUSTER SLOTS omits a replica that has not replicated anything yet
    replica = execute(servers, primary, "INFO", "replication")["slave0"]
    return primary, by_port[replica["port"]]


def cluster_slots(servers: RedisServers) -> list[Any]:
    """Return the raw reply to CLUSTER SLOTS."""
    with servers.client(servers.cluster_nodes[0]) as client:
        client.response_callbacks.clear()
        reply: list[Any] = client.execute_command("CLUSTER", "SLOTS")
    return reply


def migrate(servers: RedisServers, source: Redis, target: ServerProcess, keys: list[bytes]) -> None:
    if keys:
        port = servers.ports[target].plain
        source.execute_command("MIGRATE", "127.0.0.1", port, "", 0, 60_000, "AUTH2", USER, PASSWORD, "KEYS", *keys)
