"""Audits the running servers and the topics for everything that message durability depends on (S2).

The audit is read-only. A value that cannot be read is a finding, and never counts as safe. `rules.py` defines the
required values.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence

from reliamq.parts.rules import Audit, Resources, Rule
from reliamq.runtime.tasks import gather_all, gather_results
from reliamq.spi import Durability, Finding, Severity, TopicSpec
from reliamq_redis.audit.external import audit_external
from reliamq_redis.audit.hosted import HIDDEN_SETTINGS_FIX, applicable_rules, for_hosted_servers, statements_of
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.audit.rules import AFTER_FAILOVER, CLIENT, ROLE, SERVER, WAIT, fix_placeholders, replication_rules
from reliamq_redis.audit.servers import (
    ServerInfo,
    format_address,
    inspect_server,
    replica_set_of,
    replica_states,
    values_for_failover,
)
from reliamq_redis.audit.topic import audit_keys, audit_topic
from reliamq_redis.audit.topology import audit_cluster, audit_sentinels
from reliamq_redis.catalog.dead_letters import DEAD_LETTER_INDEX
from reliamq_redis.catalog.names import METADATA
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text
from reliamq_redis.wire.pipelining import map_pipelined
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["audit", "audit_servers"]

RECHECK_SECONDS = 0.5
KnownReplicas = Mapping[Address, Collection[Address]]
"""The replicas of each primary that the Sentinels or Cluster nodes know of, whether connected or not."""
PERMISSION_FIX = (
    "Check with the servers' operator, or run on each server: ACL SETUSER {user} +info +config|get +command|info"
)


async def audit(servers: Servers, settings: RedisSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    """Return all findings about the servers, the topics and their groups, and this client's settings.

    Raises the errors of `Servers.call`.
    """
    findings = await _audit_once(servers, settings, topics)
    if any(finding.severity is Severity.LOSES for finding in findings):
        # Another process may be declaring the topic right now, or a replica may be reconnecting
        await asyncio.sleep(RECHECK_SECONDS)
        servers.invalidate()
        findings = await _audit_once(servers, settings, topics)
    return findings


async def _audit_once(servers: Servers, settings: RedisSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    inspector = Inspector(servers)
    addresses = await servers.primaries()
    durability = max((spec.durability for spec in topics), default=Durability.REPLICATED)
    audit = Audit(durability, **fix_placeholders(settings, format_address(addresses[0])))

    replicas: KnownReplicas = {}
    if settings.deployment is Deployment.SENTINEL:
        replicas = {addresses[0]: await audit_sentinels(audit, settings, addresses[0])}
    if settings.deployment is Deployment.CLUSTER:
        replicas = await audit_cluster(audit, inspector, addresses)

    primaries = await audit_servers(audit, inspector, settings, addresses)
    await _audit_replication(audit, inspector, settings, primaries, replicas)

    async def check_topic(spec: TopicSpec) -> Sequence[Finding]:
        if spec.foreign is not None:
            return await audit_external(inspector, spec)

        own = Audit(durability, **audit.words)  # keeps the findings in the order of the topics
        await audit_topic(own, inspector, settings, spec)
        return own.findings

    for findings in await map_pipelined(check_topic, topics, reads_entries=True):
        audit.findings += findings
    shared_keys = {"dead letters": {DEAD_LETTER_INDEX: "zset"}, "metadata": {METADATA: "hash"}}
    await gather_all(audit_keys(audit, inspector, subject, types) for subject, types in shared_keys.items())

    if durability is Durability.REPLICATED and not settings.durable_replies:
        audit.check([CLIENT], {"this client": {"replicas": settings.replicas}})
    return audit.findings


async def audit_servers(
    audit: Audit, inspector: Inspector, settings: RedisSettings, addresses: Sequence[Address], *, kind: str = "server"
) -> Sequence[ServerInfo]:
    """Check the configuration of each primary, and return what it reported. Findings call a server `kind`."""
    primaries = [await inspect_server(inspector, address) for address in addresses]
    values = {format_address(primary.address): primary.values() for primary in primaries}
    _check(audit, applicable_rules([ROLE, *SERVER], settings), values, kind, primaries)
    audit.findings += statements_of(settings, kind)
    return primaries


def _check(audit: Audit, rules: Sequence[Rule], values: Resources, kind: str, primaries: Sequence[ServerInfo]) -> None:
    """Check the values of some servers, with the fixes that are possible in a deployment with these primaries."""
    if any(primary.is_hosted for primary in primaries):
        audit.check(for_hosted_servers(rules), values, kind=kind, untold=HIDDEN_SETTINGS_FIX)
    else:
        audit.check(rules, values, kind=kind, untold=PERMISSION_FIX.format_map(audit.words))


async def _audit_replication(
    audit: Audit, inspector: Inspector, settings: RedisSettings, primaries: Sequence[ServerInfo], known: KnownReplicas
) -> None:
    """Check the replicas, and whether a failover could lose confirmed messages."""
    awaited = settings.waits_for(audit.durability) or 0
    primary_values: dict[str, dict[str, object]] = {}
    replica_values: dict[str, dict[str, object]] = {}

    for primary in primaries:
        if primary.info.get("role") == "master":
            states = replica_states(primary, known.get(primary.address, ()))
            reachable = await _inspect_replicas(audit, inspector, states)
            replicas = replica_set_of(primary, states, reachable)

            name = format_address(primary.address)
            primary_values[name] = primary.values() | values_for_failover(primary, replicas, settings, awaited)
            replica_values |= {format_address(address): server.values() for address, server in reachable.items()}

    if not settings.durable_replies:
        rules = [*([WAIT] if awaited else []), *replication_rules(settings)]
        _check(audit, rules, primary_values, "server", primaries)
    _check(audit, applicable_rules(AFTER_FAILOVER, settings), replica_values, "replica", primaries)


async def _inspect_replicas(
    audit: Audit, inspector: Inspector, replicas: Iterable[Address]
) -> dict[Address, ServerInfo]:
    """Query every replica, and add a finding for each one that is unreachable."""
    addresses = sorted(replicas)
    reachable: dict[Address, ServerInfo] = {}

    # Concurrently, so that the timeouts of unreachable replicas do not add up
    requests = [inspect_server(inspector, address) for address in addresses]
    for address, result in zip(addresses, await gather_results(requests), strict=True):
        if isinstance(result, ServerInfo):
            reachable[address] = result
        elif isinstance(result, CLIENT_ERRORS):
            fix = "Make it reachable for this client and user at the address it announces (replica-announce-ip)."
            problem = f"it is unreachable ({error_text(result)})"
            audit.unseen(
                f"replica {format_address(address)}",
                "settings",
                f"unreachable ({error_text(result)})",
                fix,
                problem=problem,
            )
        else:
            raise result
    return reachable
