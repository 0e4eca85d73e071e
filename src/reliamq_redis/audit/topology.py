"""Audits the Sentinels or the Cluster, through which clients discover the primaries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from redis.exceptions import ResponseError

from reliamq.parts.rules import Audit
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.audit.rules import CLUSTER, sentinel_rules
from reliamq_redis.audit.servers import format_address
from reliamq_redis.settings import RedisSettings, address_of
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["audit_cluster", "audit_sentinels"]

NO_FAILOVER_ERRORS = ("NOQUORUM", "No such master")


async def audit_sentinels(audit: Audit, settings: RedisSettings, primary: Address) -> frozenset[Address]:
    """Check each Sentinel, and return every replica of `primary` that any of them knows of."""
    sentinel_settings = settings.for_sentinels()
    servers = Servers(sentinel_settings)
    inspector = Inspector(servers)
    values: dict[str, dict[str, object]] = {}
    replicas: set[Address] = set()

    try:
        for address in settings.addresses:
            try:
                values[format_address(address)] = await _inspect_sentinel(inspector, address, settings.primary or "")
                reply = await inspector.query_server(address, "SENTINEL", "REPLICAS", settings.primary)
                described = [pairs_of(replica) for replica in reply or ()]
                replicas |= {(replica["ip"].decode(), int(replica["port"])) for replica in described}
            except CLIENT_ERRORS as error:
                fix = "Start it, or check that this client can reach it and authenticate."
                problem = f"it did not respond ({error_text(error)})"
                audit.unseen(
                    f"sentinel {format_address(address)}", "answer", f"none ({error_text(error)})", fix, problem=problem
                )
    finally:
        await servers.close()

    permission_fix = "Run on each Sentinel: ACL SETUSER {user} +sentinel".format_map(audit.words)
    audit.check(sentinel_rules(format_address(primary).lower()), values, kind="sentinel", untold=permission_fix)
    return frozenset(replicas - {primary})


async def _inspect_sentinel(inspector: Inspector, address: Address, name: str) -> dict[str, object]:
    """Return one Sentinel's view of the primary monitored as `name`, and whether a failover can reach its quorum."""
    primary = await inspector.query_server(address, "SENTINEL MASTER", name)

    quorum: str | None = "reachable"
    try:
        await inspector.execute(address, "SENTINEL CKQUORUM", name)
    except ResponseError as error:
        quorum = str(error) if str(error).startswith(NO_FAILOVER_ERRORS) else None

    return {"primary": f"{primary['ip']}:{primary['port']}" if primary else None, "quorum": quorum}


async def audit_cluster(
    audit: Audit, inspector: Inspector, primaries: Sequence[Address]
) -> dict[Address, frozenset[Address]]:
    """Check the Cluster's state as each primary sees it, and return the replicas of each primary."""
    values: dict[str, dict[str, object]] = {}
    replicas: dict[Address, frozenset[Address]] = {}

    for primary in primaries:
        info = await inspector.query_server(primary, "CLUSTER INFO")
        nodes: Mapping[str, Any] | None = await inspector.query_server(primary, "CLUSTER NODES")
        known = {address_of(name): node for name, node in (nodes or {}).items()}
        migrating = ", ".join(migration["slot"] for node in known.values() for migration in node["migrations"])
        values[format_address(primary)] = {
            "cluster_state": info and info["cluster_state"],
            "slots": info and f"{info['cluster_slots_assigned']} assigned, {info['cluster_slots_fail']} failing",
            "slots on their way": None if nodes is None else migrating or "none",
        }

        node_id = known[primary]["node_id"] if primary in known else ""
        replicas[primary] = frozenset(address for address, node in known.items() if node["master_id"] == node_id)

    permission_fix = "Run on each node: ACL SETUSER {user} +cluster|info +cluster|nodes".format_map(audit.words)
    audit.check(CLUSTER, values, kind="node", untold=permission_fix)
    return replicas
