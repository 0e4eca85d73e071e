"""The audit of Redis: it asks the running servers about everything on which the safety of messages depends (S2).

It changes nothing.  A value that cannot be read is a finding of its own, and never counts as safe.  The file
`rules.py` says what each value must be.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence

from reliamq.parts.rules import Audit
from reliamq.spi import Durability, Finding, Severity, TopicSpec
from reliamq_redis.audit.finders import audit_cluster, audit_sentinels
from reliamq_redis.audit.foreign import audit_foreign
from reliamq_redis.audit.questions import Questions
from reliamq_redis.audit.rules import AFTER_FAILOVER, CLIENT, ROLE, SERVER, WAIT, rules_for_copies, words_of
from reliamq_redis.audit.servers import Server, ask_server, copies_of, name_of, states_of, values_for_failover
from reliamq_redis.audit.topic import audit_keys, audit_topic
from reliamq_redis.catalog.dead_letters import ORDER
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.errors import FAILURES, said
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["audit", "audit_servers"]

PAUSE_SECONDS = 0.5
Replicas = Mapping[Address, Collection[Address]]
"""The replicas, there or not, that the Sentinels or the nodes of a Cluster know; by primary."""
PERMIT = "Ask who runs the servers, or let this user ask, on each: ACL SETUSER {user} +info +config|get +command|info"


async def audit(servers: Servers, settings: RedisSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    """Return all findings about the servers, about these topics with their groups, and about this client's settings.
    Raises BrokerUnavailable and redis-py's errors.
    """
    findings = await _look(servers, settings, topics)
    if any(finding.severity is Severity.LOSES for finding in findings):
        # Somebody may be declaring at this moment, or a replica that was away be coming back
        await asyncio.sleep(PAUSE_SECONDS)
        servers.forget()
        findings = await _look(servers, settings, topics)
    return findings


async def _look(servers: Servers, settings: RedisSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    questions, holders = Questions(servers, settings), await servers.holders()
    durability = max((spec.durability for spec in topics), default=Durability.REPLICATED)
    audit = Audit(durability, **words_of(settings, name_of(holders[0])))
    replicas: Replicas = {}
    if settings.deployment is Deployment.SENTINEL:
        replicas = {holders[0]: await audit_sentinels(audit, settings, holders[0])}
    if settings.deployment is Deployment.CLUSTER:
        replicas = await audit_cluster(audit, questions, holders)
    primaries = await audit_servers(audit, questions, holders)
    await _audit_copies(audit, questions, settings, primaries, replicas)
    for spec in topics:
        if spec.foreign is None:
            await audit_topic(audit, questions, settings, spec)
        else:
            audit.findings += await audit_foreign(questions, spec)
    await audit_keys(audit, questions, "dead letters", {ORDER: "zset"})
    if durability is Durability.REPLICATED:
        audit.check([CLIENT], {"this client": {"replicas": settings.replicas}})
    return audit.findings


async def audit_servers(
    audit: Audit, questions: Questions, holders: Sequence[Address], *, kind: str = "server"
) -> Sequence[Server]:
    """Judge the settings of each primary, and return its answers.  kind: the word for a server in the findings."""
    primaries = [await ask_server(questions, address) for address in holders]
    told = {name_of(one.address): one.values() for one in primaries}
    audit.check([ROLE, *SERVER], told, kind=kind, untold=PERMIT.format_map(audit.words))
    return primaries


async def _audit_copies(
    audit: Audit, questions: Questions, settings: RedisSettings, primaries: Sequence[Server], known: Replicas
) -> None:
    """Judge the replicas, and what a failover would forget.  known: the replicas that the Sentinels or nodes know."""
    waited, permit = settings.waits_for(audit.durability) or 0, PERMIT.format_map(audit.words)
    told, replicas = dict[str, dict[str, object]](), dict[str, dict[str, object]]()
    for primary in primaries:
        if primary.info.get("role") == "master":
            states = states_of(primary, known.get(primary.address, ()))
            seen = await _ask_replicas(audit, questions, states)
            copies, name = copies_of(primary, states, seen), name_of(primary.address)
            told[name] = primary.values() | values_for_failover(primary, copies, settings, waited)
            replicas |= {name_of(address): server.values() for address, server in seen.items()}
    audit.check([*([WAIT] if waited else []), *rules_for_copies(settings)], told, kind="server", untold=permit)
    audit.check(AFTER_FAILOVER, replicas, kind="replica", untold=permit)


async def _ask_replicas(audit: Audit, questions: Questions, replicas: Iterable[Address]) -> dict[Address, Server]:
    """Ask all replicas about themselves.  Each one that does not answer is a finding."""
    addresses, seen = sorted(replicas), dict[Address, Server]()
    # All at once, so that many silent ones cost no more time than one
    asking = [ask_server(questions, address) for address in addresses]
    for address, answer in zip(addresses, await asyncio.gather(*asking, return_exceptions=True), strict=True):
        if isinstance(answer, Server):
            seen[address] = answer
        elif isinstance(answer, FAILURES):
            fix = "Let this client reach it at the address that its primary tells (replica-announce-ip), as this user."
            audit.unseen(f"replica {name_of(address)}", "settings", f"not seen ({said(answer)})", fix)
        else:
            raise answer
    return seen
