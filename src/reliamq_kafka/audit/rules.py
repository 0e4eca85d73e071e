"""The rules of the audit: which values are safe on Kafka, and how messages get lost with other values.

Kafka confirms from memory, so only a copy on another machine survives a crash.  Topics with a higher durability than
*development* are therefore replicated.  For *development*, the severity of most findings is one step lower.
"""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.parts.rules import Rule
from reliamq.spi import Durability, Severity
from reliamq_kafka.catalog.own_topics import GROUPS_TOPIC, LOG

__all__ = [
    "CLIENT",
    "CLUSTER",
    "CONTROLLERS",
    "COPIES",
    "CUT_OFF",
    "FORGOTTEN",
    "MISSING_TOPIC",
    "NOT_TRIMMED",
    "REMOVED_UNREAD",
    "REPLICAS",
    "TRUNCATED",
    "UNDECLARED",
    "broker_rules",
    "topic_rules",
]

REPLICAS = 3
"""With three replicas one broker may be away, and two still confirm."""
IN_SYNC = 2
ALWAYS = Durability.DEVELOPMENT  # for what loses messages on any number of machines
WEEK_MINUTES = 7 * 24 * 60
REQUEST_BYTES = 100 * 1024 * 1024
SET_ON_TOPIC = "kafka-configs.sh {at} --entity-type topics --entity-name {topic} --alter --add-config "
SET_ON_BROKERS = "kafka-configs.sh {at} --entity-type brokers --entity-default --alter --add-config "
ELSEWHERE = "  If there are too few racks, add brokers elsewhere."
A_RACK_EACH = "a rack of its own for each replica, up to three"
CATCH_UP = "Start the missing brokers, or find out why they do not keep up (disk, network, replica.lag.time.max.ms)."
RESTART = " in each broker's server.properties; then restart the brokers one by one."
MOVE = (
    "kafka-reassign-partitions.sh {at} --reassignment-json-file moves.json --execute, where moves.json has "
    '{{"version": 1, "partitions": [{{"topic": "{topic}", "partition": {name}, "replicas": [{spread}]}}]}}.  Begin the '
    "list of each partition with another broker, because the first one leads."
)

# --- topics -----------------------------------------------------------------------------------------------------------

CLEAN_ELECTION = Rule(
    "unclean.leader.election.enable",
    "false",
    "A replica that lags behind may become the leader; what it lacks is lost, confirmed or not.",
    SET_ON_TOPIC + "unclean.leader.election.enable=false",
)
KEPT = tuple(
    Rule(
        setting,
        "-1",
        "Kafka removes records by their age or by size, whether or not every group has handled them.",
        SET_ON_TOPIC + f"{setting}=-1",
        Severity.RISKS,
        required="-1 (reliamq removes what every group has finished)",
    )
    for setting in ("retention.ms", "retention.bytes")
)


def topic_rules(min_insync_replicas: int, policy: str | None = LOG) -> tuple[Rule, ...]:
    """Return the rules for the settings of a topic.

    min_insync_replicas: the value in reliamq's settings.
    policy: the `cleanup.policy` that the topic needs; None: another program decides what the topic keeps.
    """
    least = max(IN_SYNC, min_insync_replicas)
    in_sync = Rule(
        "min.insync.replicas",
        least,
        "A message is confirmed when fewer brokers have it than may fail: with the last of them it is gone.",
        SET_ON_TOPIC + f"min.insync.replicas={least}",
    )
    if policy is None:
        return in_sync, CLEAN_ELECTION
    cleanup = Rule(
        "cleanup.policy",
        (policy, "") if policy == LOG else policy,
        "'compact' keeps only the last message of each key, and 'delete' removes the rows of reliamq's own tables.",
        SET_ON_TOPIC + f"cleanup.policy={policy}",
        needed_for=ALWAYS,
        required=policy,
    )
    return (in_sync, CLEAN_ELECTION, cleanup, *(KEPT if policy == LOG else ()))


COPIES = (
    Rule("replicas", 2, "The only copy of a confirmed message is lost with its broker.", MOVE, required="at least 3"),
    Rule(
        "replicas",
        REPLICAS,
        "With one broker away a single copy is left: publishing stops, or depends on one disk.",
        MOVE,
        Severity.RISKS,
    ),
    Rule(
        "racks of replicas",
        2,
        "Kafka confirms from memory: a power cut of that rack loses what was confirmed.",
        MOVE + ELSEWHERE,
        required=A_RACK_EACH,
    ),
    Rule(
        "racks of replicas",
        3,
        "While the replica on the other rack is away, a single rack has what is confirmed.",
        MOVE + ELSEWHERE,
        Severity.RISKS,
        required=A_RACK_EACH,
    ),
    Rule(
        "leader",
        "there",
        "Nothing can be published to the partition or read from it until a replica that was in sync is back.",
        "Start its brokers; never elect a replica that was not in sync, because it does not have all messages.",
        passing=True,
    ),
    Rule(
        "replicas in sync",
        lambda found: not found.startswith("too few"),
        "Publishing stops, and what is stored depends on the replicas that are left.",
        CATCH_UP,
        required="all",
        passing=True,
    ),
    Rule(
        "replicas in sync",
        "all",
        "If one more broker fails, publishing stops, or the last whole copy is gone.",
        CATCH_UP,
        Severity.RISKS,
        passing=True,
    ),
)
MISSING_TOPIC = Rule(
    "topic",
    "declared",
    "Publishing to it is rejected as unroutable.",
    "Start the application once, or call 'await app.declare()'. If the topic was deleted, its messages are lost.",
    Severity.RISKS,
    needed_for=ALWAYS,
)
NOT_TRIMMED = Rule(
    "owner",
    "reliamq",
    "reliamq removes messages only from topics that it made, because other programs may need them: the disk fills.",
    "If every program that needs them has a consumer group: reliamq adopt MODULE:APP {topic}",
    Severity.NOTE,
)

# --- groups -----------------------------------------------------------------------------------------------------------

RESET = (
    "With its workers stopped: kafka-consumer-groups.sh {at} --group '{group}' --topic {topic}:{partitions} "
    "--reset-offsets --to-earliest --execute.  If the group is gone for good: --delete --group '{group}' instead"
)
UNDECLARED = Rule(
    "position",
    "declared",
    "Without a committed offset nobody knows where the group stands, and publishing does not wait for it.",
    "Start the application once, or call 'await app.declare()'.",
    needed_for=ALWAYS,
)
FORGOTTEN = Rule(
    "position",
    "declared",
    "Partitions were added, or Kafka forgot where the group stood: it begins there with the first message it finds.",
    "Start its workers: they write their position down within seconds.  If the group is gone for good: "
    "echo '{group}|gone' | kafka-console-producer.sh {at_as_producer} "
    f"--topic {GROUPS_TOPIC} --property parse.key=true --property 'key.separator=|' --property null.marker=gone",
    Severity.RISKS,
    needed_for=ALWAYS,
)
REMOVED_UNREAD = Rule(
    "position",
    "within the log",
    "Messages were removed before the group read them, by Kafka's retention or by somebody; it never gets them.",
    f"Replay them from the outbox's sent rows; {SET_ON_TOPIC}retention.ms=-1.  {RESET}",
    needed_for=ALWAYS,
)
CUT_OFF = Rule(
    "position",
    "within the log",
    "Messages that the group handled are no longer there (an unclean election, or the topic was made anew); as many "
    "new ones would be skipped.",
    RESET,
    needed_for=ALWAYS,
)
TRUNCATED = Rule(
    "position",
    "within the log",
    "The log has lost its last records (a power cut, an unclean election or a restore).",
    "Start the group's workers: they resume where the log was truncated, and log the command that replays the loss.",
    Severity.RISKS,
    needed_for=ALWAYS,
)

# --- the cluster ------------------------------------------------------------------------------------------------------

CLUSTER = (
    Rule(
        "brokers",
        REPLICAS,
        "With fewer, the only copy of a message can be lost, or one broker that is away stops publishing.",
        "Add brokers, or require only 'development' where messages may be lost.",
    ),
    Rule(
        "broker.rack",
        lambda found: found != "not configured",
        "Kafka cannot spread replicas over racks that it does not know: one power cut may take all of them.",
        "Set broker.rack (the broker's zone, rack or host)" + RESTART,
        Severity.RISKS,
        required="set on each broker",
    ),
)
CONTROLLERS = tuple(
    Rule(
        "controller.quorum.voters",
        least,
        "Only the controllers know which topics there are: if their disks are lost, all messages are.",
        "Run three controllers on three machines.",
        severity,
        required=f"at least {REPLICAS}",
    )
    for least, severity in ((2, Severity.LOSES), (REPLICAS, Severity.RISKS))
)
BROKER = (
    Rule(
        "unclean.leader.election.enable",
        "false",
        "Topics that do not forbid it may lose messages, and groups may go back and repeat some.",
        SET_ON_BROKERS + "unclean.leader.election.enable=false",
        Severity.RISKS,
    ),
    Rule(
        "auto.create.topics.enable",
        "false",
        "A topic that is misspelt, or deleted while in use, comes to life with the defaults and without groups.",
        "auto.create.topics.enable=false" + RESTART,
        Severity.RISKS,
    ),
    Rule(
        "offsets.retention.minutes",
        WEEK_MINUTES,
        "Kafka forgets sooner where another program's group stood, and reliamq then removes what that has not read.",
        f"offsets.retention.minutes={WEEK_MINUTES}, or more" + RESTART,
        Severity.RISKS,
    ),
)
CLIENT = Rule(
    "tls",
    "on",
    "Whoever listens on the network reads user, password and messages, and can publish and settle in their name.",
    "Write kafkas:// in the URL.",
    Severity.NOTE,
    required="on where there is a password",
)


def broker_rules(largest_batch: int, *, is_new: bool) -> Sequence[Rule]:
    """Return the rules for the settings of the brokers.

    largest_batch: the most bytes that any topic permits in a batch.
    is_new: Kafka has not created its own topic of offsets yet.
    """
    least = largest_batch + 64 * 1024  # the request around the batch
    largest_request = Rule(
        "socket.request.max.bytes",
        least,
        "The broker hangs up on a batch that the topic permits, and its messages stay in doubt for ever.",
        f"socket.request.max.bytes={max(least, REQUEST_BYTES)}" + RESTART,
        Severity.RISKS,
    )
    copies_of_positions = Rule(
        "offsets.topic.replication.factor",
        REPLICAS,
        "Too few brokers will keep the positions of all groups: if they are lost, groups start over or skip messages.",
        f"offsets.topic.replication.factor={REPLICAS}" + RESTART,
    )
    return (*BROKER, largest_request, *([copies_of_positions] * is_new))
