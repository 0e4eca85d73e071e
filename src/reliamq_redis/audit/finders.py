"""The audit of Sentinels and Clusters, which tell clients where the servers with the data are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from redis.exceptions import ResponseError

from reliamq.parts.rules import Audit
from reliamq_redis.audit.questions import Questions
from reliamq_redis.audit.rules import CLUSTER, rules_for_sentinels
from reliamq_redis.audit.servers import name_of
from reliamq_redis.settings import RedisSettings, address_of
from reliamq_redis.wire.errors import FAILURES, said
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["audit_cluster", "audit_sentinels"]

NO_FAILOVER = ("NOQUORUM", "No such master")


async def audit_sentinels(audit: Audit, settings: RedisSettings, primary: Address) -> frozenset[Address]:
    """Judge the answers of each Sentinel, and return all replicas of `primary` that any of them knows."""
    like_servers = settings.for_sentinels()
    servers = Servers(like_servers)
    questions, told, replicas = Questions(servers, like_servers), dict[str, dict[str, object]](), set[Address]()
    try:
        for address in settings.addresses:
            try:
                told[name_of(address)] = await _sentinel(questions, address, settings.primary or "")
                known = await questions.of_server(address, "SENTINEL", "REPLICAS", settings.primary)
                described = [pairs_of(one) for one in known or ()]
                replicas |= {(one["ip"].decode(), int(one["port"])) for one in described}
            except FAILURES as error:
                fix = "Start it, or let this client reach it and sign in."
                audit.unseen(f"sentinel {name_of(address)}", "answer", f"none ({said(error)})", fix)
    finally:
        await servers.close()
    untold = "Let this user ask the Sentinels: ACL SETUSER {user} +sentinel, on each.".format_map(audit.words)
    audit.check(rules_for_sentinels(name_of(primary).lower()), told, kind="sentinel", untold=untold)
    return frozenset(replicas - {primary})


async def _sentinel(questions: Questions, address: Address, name: str) -> dict[str, object]:
    """Ask one Sentinel which server is the primary, and whether enough Sentinels can agree on a new one.
    name: the name under which the Sentinels watch the primary.  Returns the values `primary` and `quorum`.
    """
    primary = await questions.of_server(address, "SENTINEL MASTER", name)
    quorum: str | None = "reachable"
    try:
        await questions.ask(address, "SENTINEL CKQUORUM", name)
    except ResponseError as error:
        quorum = str(error) if str(error).startswith(NO_FAILOVER) else None
    return {"primary": f"{primary['ip']}:{primary['port']}" if primary else None, "quorum": quorum}


async def audit_cluster(
    audit: Audit, questions: Questions, primaries: Sequence[Address]
) -> dict[Address, frozenset[Address]]:
    """Judge the state of the Cluster as each primary sees it, and return the replicas of each primary."""
    told, replicas = dict[str, dict[str, object]](), dict[Address, frozenset[Address]]()
    for primary in primaries:
        info = await questions.of_server(primary, "CLUSTER INFO")
        nodes: Mapping[str, Any] | None = await questions.of_server(primary, "CLUSTER NODES")
        known = {address_of(name): node for name, node in (nodes or {}).items()}
        moving = ", ".join(one["slot"] for node in known.values() for one in node["migrations"])
        told[name_of(primary)] = {
            "cluster_state": info and info["cluster_state"],
            "slots": info and f"{info['cluster_slots_assigned']} assigned, {info['cluster_slots_fail']} failing",
            "slots on their way": None if nodes is None else moving or "none",
        }
        identity = known[primary]["node_id"] if primary in known else ""
        replicas[primary] = frozenset(address for address, node in known.items() if node["master_id"] == identity)
    untold = "Let this user ask: ACL SETUSER {user} +cluster|info +cluster|nodes, on each node.".format_map(audit.words)
    audit.check(CLUSTER, told, kind="node", untold=untold)
    return replicas
