"""The audit's rules: the required value of each setting, the consequence of any other value, and the fix.

A rule's first argument identifies it in the audit's JSON output, and must not change.

Sources: Redis documentation, "Persistence", "Replication", "WAITAOF", "Key eviction", "INFO", "High availability with
Redis Sentinel", "Redis Cluster specification". The Valkey documentation says the same.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from shlex import quote

from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.parts.rules import MILDER, Rule
from reliamq.spi import Durability, Severity
from reliamq_redis.settings import Deployment, RedisSettings

__all__ = [
    "AFTER_FAILOVER",
    "CLIENT",
    "CLUSTER",
    "ROLE",
    "SERVER",
    "WAIT",
    "fix_placeholders",
    "replication_rules",
    "sentinel_rules",
]

RISKS = Severity.RISKS
NOTE = Severity.NOTE

AlwaysRule = partial(Rule, needed_for=Durability.DEVELOPMENT)
"""A rule that has its full severity whatever durability the topics require."""

COVERED_BY_WAITAOF = ", and waitaof waits for the disk"
"""Appended to a value that delays the fsync, if confirmations still wait for that fsync."""
REMOVED = "removed externally (XTRIM, XDEL)"
POSSIBLY_REMOVED = "removed externally, or before the group was declared"
WAITS_FOR_ALL = "waits for all replicas"


def fix_placeholders(settings: RedisSettings, primary: str = "") -> Mapping[str, str]:
    """Return the values of the placeholders in the rules' fixes, such as `{cli}`.

    Args:
        settings: The backend's settings.
        primary: `host:port` of the server that commands on keys are sent to. Empty if no fix needs one.
    """
    user = quote(settings.username or "default")
    has_password = settings.password is not None or settings.credential_source is not None
    options = f" --user {user} --askpass" if has_password else ""  # never show the password
    options += f" --cacert {quote(settings.ca_file)}" if settings.ca_file else ""
    options += " -c" if settings.deployment is Deployment.CLUSTER else ""
    cli = f"redis-cli{options} -u {'rediss' if settings.tls else 'redis'}://"

    return {
        "cli": cli,
        "keys": f"{cli}{primary}/{settings.database}",
        "user": user,
        "replicas": str(settings.replicas),
        "declare": "Start the application once, or call 'await app.declare()'.",
        "repair": f"{REPAIR_COMMAND} (in each application that publishes)",
    }


def _config_set(change: str) -> str:
    """Return the commands that apply `setting value` now and persist it in the configuration file."""
    return f"{{cli}}{{name}} CONFIG SET {change} && {{cli}}{{name}} CONFIG REWRITE"


# --- servers ----------------------------------------------------------------------------------------------------------

ROLE = AlwaysRule(
    "role",
    "primary",
    "A replica rejects writes, and may lack messages that its primary confirmed.",
    "Point the URL at the primary, or at the Sentinels that monitor it.",
    problem="it is a {found} instead of a primary",
)
SERVER = (
    Rule(
        "appendonly",
        "yes",
        "Without the AOF, a restart loses messages, and a primary that restarts empty also empties its replicas.",
        _config_set("appendonly yes"),
    ),
    Rule(
        "appendfsync",
        ("always", f"everysec{COVERED_BY_WAITAOF}"),
        "The server confirms messages before they are fsynced, so a power failure loses them.",
        _config_set("appendfsync always"),
        required="always",
    ),
    Rule(
        "appendfsync",
        "always",
        "A power failure can lose the last second of acknowledgements, and those messages are redelivered.",
        _config_set("appendfsync always"),
        NOTE,
        problem="appendfsync is everysec, but should be always",
    ),
    Rule(
        "no-appendfsync-on-rewrite",
        ("no", f"yes{COVERED_BY_WAITAOF}"),
        "During an AOF rewrite, the server confirms messages before they are fsynced.",
        _config_set("no-appendfsync-on-rewrite no"),
        required="no",
    ),
    Rule(
        "aof_last_write_status",
        "ok",
        "The server cannot write its AOF, so it rejects writes or exits.",
        "Free up disk space on {name}, or repair the disk.",
    ),
    AlwaysRule(
        "maxmemory-policy",
        lambda found: found == "noeviction" or found.startswith("volatile-"),
        "At maxmemory, the server evicts keys: whole streams, or the records of completed effects.",
        _config_set("maxmemory-policy noeviction"),
        required="noeviction",
    ),
    Rule(
        "maxmemory-policy",
        "noeviction",
        "At maxmemory, the server evicts keys that have a TTL. That spares messages, but not leases and locks.",
        _config_set("maxmemory-policy noeviction"),
        NOTE,
    ),
    AlwaysRule(
        "evicted_keys",
        "0",
        "The server has evicted keys at maxmemory, and it does not record which ones.",
        "If reliamq's keys may have been among them: {repair}; then: {cli}{name} CONFIG RESETSTAT",
        RISKS,
    ),
)
AFTER_FAILOVER = tuple(
    replace(rule, severity=MILDER[rule.severity], why=f"A failover can make it the primary. {rule.why}")
    for rule in SERVER
    if rule.severity in MILDER
)
"""The rules for a replica: those of a primary, one severity level lower."""

WAIT = AlwaysRule(
    "WAIT",
    "supported",
    "Without WAIT, replication cannot be confirmed, so no message can be published.",
    "Ask the server's operator to enable WAIT, or require only 'fsynced' if one machine's disk is enough.",
    problem="the command WAIT is not supported",
)


def replication_rules(settings: RedisSettings) -> tuple[Rule, ...]:
    """Return the rules which ensure that a failover loses no confirmed message."""
    required = max(1, settings.replicas)
    fails_over = settings.deployment is not Deployment.STANDALONE
    too_few = Rule(
        "replicas online",
        lambda replicas: replicas.count >= required or replicas.may_recover,
        "No message is confirmed until this many replicas have it, and the primary may hold the only copy.",
        "Add replicas (REPLICAOF), or enable the AOF on them so that they can acknowledge (appendonly yes).",
        needed_for=Durability.REPLICATED,
        required=f"at least {required} ('replicas')",
        problem="the number of online replicas is {found}, but should be {required}",
    )
    return (
        too_few,
        replace(
            too_few, safe=lambda replicas: replicas.count >= required, fix="Start the missing replicas.", passing=True
        ),
        Rule(
            "failover",
            WAITS_FOR_ALL,
            "Redis replication has no quorum: a failover to a replica that lacks a confirmed message loses it.",
            "Require 'replicated' and set 'replicas' to the total number of replicas. Alternatively, keep the outbox's "
            "sent rows and run this after each failover: {repair}; deduplication prevents repeated effects.",
            RISKS if fails_over else NOTE,
            required="waiting for all of them",
            problem="{found}, but should wait for all",
        ),
        Rule(
            "min-replicas-to-write",
            settings.replicas,
            "An isolated primary keeps accepting acknowledgements, which are lost in the failover.",
            f"{_config_set('min-replicas-to-write {replicas}')} (on all servers)",
            RISKS,
            Durability.REPLICATED,
        ),
    )


CLIENT = AlwaysRule(
    "replicas",
    1,
    "A message is confirmed when only the primary has it, and is lost with that machine.",
    "Set 'replicas' to 1 or more, or require only 'fsynced' if one machine's disk is enough.",
)


# --- Sentinel and Cluster ---------------------------------------------------------------------------------------------


def sentinel_rules(primary: str) -> tuple[Rule, ...]:
    """Return the rules for each Sentinel, given `host:port` of the current primary."""
    return (
        AlwaysRule(
            "primary",
            primary,
            "The Sentinels disagree on the primary. If clients write to two primaries, one of them loses its writes.",
            "Audit again in a few seconds. If it persists, check the Sentinel logs, or repeat SENTINEL MONITOR on it.",
            RISKS,
            problem="the primary is reported as {found} instead of {required}",
        ),
        AlwaysRule(
            "quorum",
            "reachable",
            "If the primary fails, no replica is promoted, so publishing and consuming stop.",
            "Start the Sentinels that are down, or run SENTINEL RESET if they were removed permanently.",
            RISKS,
            problem="a failover cannot reach its quorum ({found})",
        ),
    )


CLUSTER_FIX = "Start the nodes that are down. If no node with those slots can return: redis-cli --cluster fix {name}"
CLUSTER = (
    AlwaysRule(
        "cluster_state",
        "ok",
        "Some hash slots are not served, or most primaries are down, so publishing and consuming stop.",
        CLUSTER_FIX,
        passing=True,
    ),
    AlwaysRule(
        "slots",
        "16384 assigned, 0 failing",
        "The keys in the remaining hash slots are unreachable, or were lost with their node.",
        CLUSTER_FIX,
        passing=True,
        problem="not all 16384 hash slots are served ({found})",
    ),
    AlwaysRule(
        "slots on their way",
        "none",
        "While a hash slot is migrating, its partitions pause and publishing to them may be rejected; nothing is lost.",
        "Wait for the migration to finish. If it was interrupted: redis-cli --cluster fix {name}",
        RISKS,
        passing=True,
        problem="hash slots are migrating ({found})",
    ),
)


# --- topics -----------------------------------------------------------------------------------------------------------


def type_rule(required: str) -> Rule:
    """Return the rule that a Redis key must have the type `required`, such as `stream`."""
    return AlwaysRule(
        "type",
        required,
        "Another application uses this key, so the server rejects reliamq's writes to it.",
        "Inspect the key, and delete it: {keys} DEL {name}; then: {declare}",
        problem="a key has the type {found} instead of {required}",
    )


EXPIRES = AlwaysRule(
    "expires",
    "no",
    "The server deletes the key when it expires, including messages that have not been handled.",
    "{keys} PERSIST {name}",
    problem="a key is set to expire",
)
DAMAGED_TOPIC = AlwaysRule(
    "topic",
    "declared",
    "Its messages cannot be handled, and publishing to it fails.",
    "Restore the original fields of the hash {name}.",
    problem="its stored configuration is {found}",
)
TOPIC = AlwaysRule(
    "topic",
    "declared",
    "Publishing to it is rejected as unroutable.",
    "{declare} If the topic existed before, its messages are lost: {repair}.",
    Severity.RISKS,
    problem="it has not been declared",
)
UNUSED_STREAMS = AlwaysRule(
    "partitions",
    "one for each stream",
    "No worker reads the other streams. Adding partitions was interrupted, or a restore has undone it.",
    "",
    RISKS,
    problem="the number of partitions is only {found}",
)
STREAM = AlwaysRule(
    "streams",
    "present",
    "Publishing to the missing partitions is rejected, and their messages are lost.",
    "{declare} If the streams existed before: {repair}.",
    problem="streams are missing",
)
GROUPS = AlwaysRule(
    "groups",
    "at least one",
    "No consumer group would receive a message, so publishing is rejected as unroutable.",
    "Declare a consumer group.",
    RISKS,
    problem="it has no consumer group",
)
WANTED_GROUP = AlwaysRule(
    "group",
    "present",
    "Messages are confirmed without this group, and it never receives those that are trimmed before it is declared.",
    "{declare}",
    problem="it is missing",
)
DECLARED_GROUP = replace(
    WANTED_GROUP,
    why="Messages are confirmed without this group, and the stream is not trimmed until the group exists.",
    fix="{declare} If the group is no longer needed, SREM it from the topic's set of groups.",
    severity=RISKS,
)
UNDECLARED = AlwaysRule(
    "group",
    "registered with the topic",
    "If the group disappears from a stream, that goes unnoticed, and its unhandled entries are trimmed.",
    "{declare}",
    RISKS,
    problem="it is not registered with the topic",
)
UNREAD = {
    REMOVED: AlwaysRule(
        "unread entries",
        "kept until handled",
        "This group never receives them.",
        "",
        problem="unread entries were {found}",
    ),
    POSSIBLY_REMOVED: AlwaysRule(
        "unread entries",
        "kept until handled",
        "If the group existed at the time, it never receives them. It has read nothing yet, so this is unknown.",
        "",
        RISKS,
        problem="unread entries were {found}",
    ),
}
"""The violated rule for each result of `reliamq_redis.audit.topic.unread_entries`."""
UNFINISHED = AlwaysRule(
    "unfinished entries",
    "kept until handled",
    "They are in the group's pending entries list, but their content is lost.",
    "",
    problem="pending entries were {found}",
)
