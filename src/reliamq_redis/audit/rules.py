"""The rules of the audit: what each value must be, how messages get lost if it is not, and what mends that.

Sources: Redis documentation, "Persistence", "Replication", "WAITAOF", "Key eviction", "INFO", "High availability with
Redis Sentinel", "Redis Cluster specification".  The documentation of Valkey says the same.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from shlex import quote

from reliamq.parts.rules import MILDER, Rule
from reliamq.spi import Durability, Severity
from reliamq_redis.settings import Deployment, RedisSettings

__all__ = ["AFTER_FAILOVER", "CLIENT", "CLUSTER", "ROLE", "SERVER", "WAIT"]
__all__ += ["rules_for_copies", "rules_for_sentinels", "words_of"]

RISKS, NOTE = Severity.RISKS, Severity.NOTE
AlwaysRule = partial(Rule, needed_for=Durability.DEVELOPMENT)
"""A rule that counts in full whatever the topics ask for."""
WAITED_FOR = ", and waitaof waits for the disk"
"""Added to a value by which the server writes late, if confirmations wait for the disk all the same."""
REMOVED = "removed by somebody (XTRIM, XDEL)"
PERHAPS_OLDER = "removed by somebody, or before the group was declared"
ALL_THERE = "as many as there are"


def words_of(settings: RedisSettings, holder: str = "") -> Mapping[str, str]:
    """Return what replaces the names in braces in the rules' commands, such as `{cli}`.

    holder: `host:port` of the server to which commands about keys go; empty: there are no such commands.
    """
    user = quote(settings.username or "default")
    options = f" --user {user} --askpass" if settings.password is not None else ""  # no text shows the password
    options += f" --cacert {quote(settings.ca_file)}" if settings.ca_file else ""
    options += " -c" if settings.deployment is Deployment.CLUSTER else ""
    cli = f"redis-cli{options} -u {'rediss' if settings.tls else 'redis'}://"
    return {
        "cli": cli,
        "keys": f"{cli}{holder}/{settings.database}",
        "user": user,
        "replicas": str(settings.replicas),
        "declare": "Start the application once, or call 'await app.declare()'.",
        "replay": "reliamq outbox replay --since TIME",
    }


def _set(change: str) -> str:
    """Return the commands that change a server's setting now and for its next start.  change: `setting value`."""
    return f"{{cli}}{{name}} CONFIG SET {change} && {{cli}}{{name}} CONFIG REWRITE"


# --- servers ----------------------------------------------------------------------------------------------------------

ROLE = AlwaysRule(
    "role",
    "primary",
    "A replica refuses whatever is published to it, and what its primary confirmed may not be there.",
    "Name the primary in the URL, or the Sentinels, which know it.",
)
SERVER = (
    Rule(
        "appendonly",
        "yes",
        "What is in memory alone is gone when the process ends, and a server that starts empty empties its replicas.",
        _set("appendonly yes"),
    ),
    Rule(
        "appendfsync",
        ("always", f"everysec{WAITED_FOR}"),
        "The server confirms messages before they are on the disk, and loses them with the machine.",
        _set("appendfsync always"),
        required="always",
    ),
    Rule(
        "appendfsync",
        "always",
        "The machine may forget acknowledgements of the last second; those messages come again.",
        _set("appendfsync always"),
        NOTE,
    ),
    Rule(
        "no-appendfsync-on-rewrite",
        ("no", f"yes{WAITED_FOR}"),
        "While the server rewrites its file, it confirms messages before they are on the disk.",
        _set("no-appendfsync-on-rewrite no"),
        required="no",
    ),
    Rule(
        "aof_last_write_status",
        "ok",
        "The server cannot write its append-only file: it refuses messages, or ends.",
        "Free some space on the disk of {name}, or mend the disk.",
    ),
    AlwaysRule(
        "maxmemory-policy",
        lambda found: found == "noeviction" or found.startswith("volatile-"),
        "When memory is full, the server removes keys: whole streams, or the marks of effects that were applied.",
        _set("maxmemory-policy noeviction"),
        required="noeviction",
    ),
    Rule(
        "maxmemory-policy",
        "noeviction",
        "When memory is full, the server removes keys that expire: no messages, but leases and locks.",
        _set("maxmemory-policy noeviction"),
        NOTE,
    ),
    AlwaysRule(
        "evicted_keys",
        "0",
        "The server removed keys because its memory was full, and nobody knows which.",
        "If reliamq's keys may have been among them: {replay}; then: {cli}{name} CONFIG RESETSTAT",
        RISKS,
    ),
)
AFTER_FAILOVER = tuple(
    replace(rule, severity=MILDER[rule.severity], why=f"After a failover it is the primary. {rule.why}")
    for rule in SERVER
    if rule.severity in MILDER
)
"""Rules for a replica: each counts one step less than on a primary."""

WAIT = AlwaysRule(
    "WAIT",
    "known to the server",
    "Nobody can tell whether replicas have a message, so that nothing can be published.",
    "Ask who runs the server for WAIT; or ask for 'fsynced', where the disk of one machine is enough.",
)


def rules_for_copies(settings: RedisSettings) -> tuple[Rule, ...]:
    """Return the rules for a primary and its replicas, so that a failover forgets no confirmed message."""
    asked = max(1, settings.replicas)
    fails_over = settings.deployment is not Deployment.STANDALONE
    too_few = Rule(
        "replicas online",
        lambda copies: copies.count >= asked or copies.may_come,
        "Nothing is confirmed before so many replicas have it, and what is there may be the only copy.",
        "Add replicas (REPLICAOF), or turn on what keeps them from confirming (appendonly yes).",
        needed_for=Durability.REPLICATED,
        required=f"at least {asked} ('replicas')",
    )
    return (
        too_few,
        replace(too_few, safe=lambda copies: copies.count >= asked, fix="Start the others.", passing=True),
        Rule(
            "failover",
            ALL_THERE,
            "Redis has no quorum: a failover to a replica that lacks a confirmed message forgets the message.",
            "Ask for 'replicated' and set 'replicas' to the number of replicas that there are: then none is forgotten. "
            "Or keep the outbox's sent rows, and after each failover: {replay}; it brings every effect to exactly one.",
            RISKS if fails_over else NOTE,
            required="for all of them",
        ),
        Rule(
            "min-replicas-to-write",
            settings.replicas,
            "A primary that is cut off goes on taking acknowledgements that are forgotten after the failover.",
            f"{_set('min-replicas-to-write {replicas}')} (on all servers)",
            RISKS,
            Durability.REPLICATED,
        ),
    )


CLIENT = AlwaysRule(
    "replicas",
    1,
    "A message is confirmed when one server has it, and is lost with that machine.",
    "Set 'replicas' to 1 or more, or ask for 'fsynced' where the disk of one machine is enough.",
)


# --- who finds the servers --------------------------------------------------------------------------------------------


def rules_for_sentinels(primary: str) -> tuple[Rule, ...]:
    """Return the rules for what each Sentinel says.  primary: `host:port` of the server that holds the data."""
    return (
        AlwaysRule(
            "primary",
            primary,
            "Clients publish where the Sentinels send them, and one of two primaries forgets what it takes.",
            "Ask again in some seconds; then see the logs of the Sentinels, or repeat SENTINEL MONITOR on this one.",
            RISKS,
        ),
        AlwaysRule(
            "quorum",
            "reachable",
            "When the primary fails, no replica is made primary: publishing and handling stop.",
            "Start the Sentinels that are away, or SENTINEL RESET those that are gone for good.",
            RISKS,
        ),
    )


MEND = "Start the nodes that are away. Once nobody can come back that has the slots: redis-cli --cluster fix {name}"
CLUSTER = (
    AlwaysRule(
        "cluster_state",
        "ok",
        "A part of the data has no server, or most primaries are away: nothing can be published or handled.",
        MEND,
        passing=True,
    ),
    AlwaysRule(
        "slots",
        "16384 assigned, 0 failing",
        "What is in the other slots is out of reach, or lost with its server.",
        MEND,
        passing=True,
    ),
    AlwaysRule(
        "slots on their way",
        "none",
        "Until a slot has moved whole, streams in it wait, and publishing to them may be refused; nothing is lost.",
        "Let the move end; one that was broken off: redis-cli --cluster fix {name}",
        RISKS,
        passing=True,
    ),
)


# --- topics -----------------------------------------------------------------------------------------------------------


def type_rule(required: str) -> Rule:
    """Return the rule that a Redis key must have the type `required`, such as `stream`."""
    return AlwaysRule(
        "type",
        required,
        "Another program uses the name of this key: the server refuses what reliamq writes there.",
        "See what it is, and remove it: {keys} DEL {name}; then: {declare}",
    )


EXPIRES = AlwaysRule(
    "expires",
    "no",
    "The server removes the key at its time, with what is in it, handled or not.",
    "{keys} PERSIST {name}",
)
DAMAGED_TOPIC = AlwaysRule(
    "topic",
    "declared",
    "Its messages cannot be handled, and publishing to it fails.",
    "Restore what was changed in the hash {name}.",
)
TOPIC = AlwaysRule(
    "topic",
    "declared",
    "Publishing to it is rejected as unroutable.",
    "{declare} If it was there before, its messages are gone: {replay}.",
    Severity.RISKS,
)
STREAM = AlwaysRule(
    "streams",
    "there",
    "Publishing to the missing streams is rejected, and what was in them is gone.",
    "{declare} If they were there before: {replay}.",
)
GROUPS = AlwaysRule(
    "groups",
    "at least one",
    "Nobody would receive a message, so that publishing is rejected as unroutable.",
    "Declare a group.",
    RISKS,
)
WANTED_GROUP = AlwaysRule(
    "group",
    "there",
    "Messages are confirmed without the group, and it never gets those that are removed before it is declared.",
    "{declare}",
)
DECLARED_GROUP = replace(
    WANTED_GROUP,
    why="What is published meanwhile does not wait for the group. Until it is there, nothing is removed.",
    fix="{declare} Or, when nobody needs it any more: SREM it from the topic's groups.",
    severity=RISKS,
)
UNDECLARED = AlwaysRule(
    "group",
    "among the declared ones",
    "If its place on a stream is lost, nobody notices, and what it has not handled is removed.",
    "{declare}",
    RISKS,
)
UNREAD = {
    REMOVED: AlwaysRule("unread entries", "kept until handled", "This group never gets them.", ""),
    PERHAPS_OLDER: AlwaysRule(
        "unread entries",
        "kept until handled",
        "If the group was there before, it never gets them; it has had nothing yet, so that nobody can tell.",
        "",
        RISKS,
    ),
}
"""The rule that is broken, by the text that `reliamq_redis.audit.topic.unread_entries` returns."""
UNFINISHED = AlwaysRule(
    "unfinished entries",
    "kept until handled",
    "The group has fetched them and not finished them, and nothing of them is left.",
    "",
)
