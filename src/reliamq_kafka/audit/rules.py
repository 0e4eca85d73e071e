"""The audit rules: which values are safe on Kafka, and how other values lose messages.

Kafka acknowledges writes before they reach the disk, so only a replica on another machine survives a crash. Any
durability above *development* therefore requires replication. For *development*, most findings are one level milder.
"""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.parts.rules import Rule
from reliamq.spi import Durability, Severity
from reliamq_kafka.catalog.internal_topics import DELETE_POLICY, GROUPS_TOPIC

__all__ = [
    "BEYOND_LOG_END",
    "CLIENT",
    "CLUSTER",
    "CONTROLLERS",
    "DELETED_UNREAD",
    "MISSING_TOPIC",
    "NOT_TRIMMED",
    "OFFSETS_MISSING",
    "REPLICAS",
    "REPLICATION",
    "TRUNCATED",
    "UNDECLARED",
    "broker_rules",
    "topic_rules",
]

REPLICAS = 3
"""With three replicas, one broker can be down while two still acknowledge writes."""
IN_SYNC = 2
ALWAYS = Durability.DEVELOPMENT  # for rules whose violation loses messages on any number of machines
WEEK_MINUTES = 7 * 24 * 60
REQUEST_BYTES = 100 * 1024 * 1024
SET_ON_TOPIC = "kafka-configs.sh {at} --entity-type topics --entity-name {topic} --alter --add-config "
SET_ON_BROKERS = "kafka-configs.sh {at} --entity-type brokers --entity-default --alter --add-config "
ADD_RACKS = " If there are too few racks, add brokers in another rack."
ONE_RACK_PER_REPLICA = "a separate rack for each replica, up to three"
CATCH_UP = "Start the missing brokers, or find out why they lag (disk, network, replica.lag.time.max.ms)."
RESTART = " in each broker's server.properties, then a rolling restart; on a managed service, in its configuration."
REASSIGN = (
    "kafka-reassign-partitions.sh {at} --reassignment-json-file moves.json --execute, where moves.json has "
    '{{"version": 1, "partitions": [{{"topic": "{topic}", "partition": {name}, "replicas": [{spread}]}}]}}. Start each '
    "partition's list with a different broker, because the first one is the preferred leader."
)

# --- topics -----------------------------------------------------------------------------------------------------------

CLEAN_ELECTION = Rule(
    "unclean.leader.election.enable",
    "false",
    "An out-of-sync replica can become the leader, and the messages that it lacks are lost, even if confirmed.",
    SET_ON_TOPIC + "unclean.leader.election.enable=false",
)
RETENTION = tuple(
    Rule(
        setting,
        "-1",
        "Kafka deletes records by age or size, whether or not every group has handled them.",
        SET_ON_TOPIC + f"{setting}=-1",
        Severity.RISKS,
        required="-1 (reliamq removes what every group has finished)",
    )
    for setting in ("retention.ms", "retention.bytes")
)


def topic_rules(min_insync_replicas: int, policy: str | None = DELETE_POLICY) -> tuple[Rule, ...]:
    """Return the rules for a topic's configs.

    Args:
        min_insync_replicas: The value in reliamq's settings.
        policy: The `cleanup.policy` that the topic needs, or None for an external topic, whose owner decides.
    """
    min_in_sync = max(IN_SYNC, min_insync_replicas)
    in_sync = Rule(
        "min.insync.replicas",
        min_in_sync,
        "A message can be confirmed while too few replicas have it, and is lost if their brokers fail.",
        SET_ON_TOPIC + f"min.insync.replicas={min_in_sync}",
    )
    if policy is None:
        return in_sync, CLEAN_ELECTION

    cleanup = Rule(
        "cleanup.policy",
        (policy, "") if policy == DELETE_POLICY else policy,
        "'compact' keeps only the last message of each key, and 'delete' removes rows from reliamq's internal tables.",
        SET_ON_TOPIC + f"cleanup.policy={policy}",
        needed_for=ALWAYS,
        required=policy,
    )
    return (in_sync, CLEAN_ELECTION, cleanup, *(RETENTION if policy == DELETE_POLICY else ()))


REPLICATION = (
    Rule(
        "replicas",
        2,
        "The only copy of a confirmed message is lost with its broker.",
        REASSIGN,
        required="at least 3",
        problem="it has only one replica, but should have {required}",
    ),
    Rule(
        "replicas",
        REPLICAS,
        "With one broker down, a single replica is left: publishing stops, or depends on one disk.",
        REASSIGN,
        Severity.RISKS,
        problem="it has {found} replicas, but should have {required}",
    ),
    Rule(
        "racks of replicas",
        2,
        "Kafka acknowledges writes before they reach the disk, so a power cut in that rack loses confirmed messages.",
        REASSIGN + ADD_RACKS,
        required=ONE_RACK_PER_REPLICA,
        problem="all replicas are in one rack",
    ),
    Rule(
        "racks of replicas",
        3,
        "While the replica in the other rack is down, confirmed messages exist in a single rack only.",
        REASSIGN + ADD_RACKS,
        Severity.RISKS,
        required=ONE_RACK_PER_REPLICA,
        problem="the replicas are in only two racks",
    ),
    Rule(
        "leader",
        "there",
        "The partition is offline for producers and consumers until an in-sync replica is back.",
        "Start its brokers; never elect an out-of-sync replica, because it does not have all messages.",
        passing=True,
        problem="there is no leader",
    ),
    Rule(
        "replicas in sync",
        lambda found: not found.startswith("too few"),
        "The ISR is below min.insync.replicas: publishing stops, and stored messages depend on the remaining replicas.",
        CATCH_UP,
        required="all",
        passing=True,
        problem="the in-sync replicas are {found}",
    ),
    Rule(
        "replicas in sync",
        "all",
        "If one more broker fails, publishing stops, or the last complete replica is lost.",
        CATCH_UP,
        Severity.RISKS,
        passing=True,
        problem="the number of in-sync replicas is {found}",
    ),
)
MISSING_TOPIC = Rule(
    "topic",
    "declared",
    "Messages for the topic are rejected as unroutable.",
    "Start the application once, or call 'await app.declare()'. If the topic was deleted, its messages are lost.",
    Severity.RISKS,
    needed_for=ALWAYS,
    problem="it does not exist",
)
NOT_TRIMMED = Rule(
    "owner",
    "reliamq",
    "reliamq trims only topics that it created, because external systems may need the messages, so the disk fills up.",
    "If every system that needs them has a consumer group: reliamq adopt MODULE:APP {topic}",
    Severity.NOTE,
    problem="it was not created by reliamq",
)

# --- groups -----------------------------------------------------------------------------------------------------------

RESET = (
    "With its workers stopped: kafka-consumer-groups.sh {at} --group '{group}' --topic {topic}:{partitions} "
    "--reset-offsets --to-earliest --execute. If the group is no longer used: --delete --group '{group}' instead"
)
UNDECLARED = Rule(
    "position",
    "declared",
    "Without a committed offset the group's position is unknown, and publishing does not wait for the group.",
    "Start the application once, or call 'await app.declare()'.",
    needed_for=ALWAYS,
    problem="its committed offset is {found}",
)
OFFSETS_MISSING = Rule(
    "position",
    "declared",
    "Partitions were added, or the group's offsets expired or were deleted: it starts at the earliest message there.",
    "Start its workers, which commit their offsets within seconds. If the group is no longer used: "
    "echo '{group}|gone' | kafka-console-producer.sh {at_as_producer} "
    f"--topic {GROUPS_TOPIC} --property parse.key=true --property 'key.separator=|' --property null.marker=gone",
    Severity.RISKS,
    needed_for=ALWAYS,
    problem="its committed offset is {found}",
)
DELETED_UNREAD = Rule(
    "position",
    "within the log",
    "Messages were deleted before the group read them, by Kafka's retention or by hand; the group never gets them.",
    f"Run '{REPAIR_COMMAND}' in each application that publishes; {SET_ON_TOPIC}retention.ms=-1. {RESET}",
    needed_for=ALWAYS,
    problem="its committed offset is {found}",
)
BEYOND_LOG_END = Rule(
    "position",
    "within the log",
    "Messages that the group handled are gone (an unclean leader election, or the topic was recreated); as many "
    "new ones would be skipped.",
    RESET,
    needed_for=ALWAYS,
    problem="its committed offset is {found}",
)
TRUNCATED = Rule(
    "position",
    "within the log",
    "The log has lost its last records (a power cut, an unclean election or a restore).",
    "Start the group's workers: they resume where the log was truncated, and log the command that repairs the loss.",
    Severity.RISKS,
    needed_for=ALWAYS,
    problem="its committed offset is {found}",
)

# --- the cluster ------------------------------------------------------------------------------------------------------

CLUSTER = (
    Rule(
        "brokers",
        REPLICAS,
        "With fewer brokers, the only copy of a message can be lost, or one broker failure stops publishing.",
        "Add brokers, or require only 'development' if messages may be lost.",
        problem="the number of brokers is {found}, but should be {required}",
    ),
    Rule(
        "broker.rack",
        lambda found: found != "not configured",
        "Without it Kafka cannot spread replicas across racks, so one power cut may take down all of them.",
        "Set broker.rack (the broker's zone, rack or host)" + RESTART,
        Severity.RISKS,
        required="set on each broker",
        problem="broker.rack is not set",
    ),
)
CONTROLLERS = tuple(
    Rule(
        "controller.quorum.voters",
        min_voters,
        "Only the controllers store the cluster's metadata: if their disks are lost, so are all messages.",
        "Run three controllers on three machines.",
        severity,
        required=f"at least {REPLICAS}",
        problem="the number of voters in controller.quorum.voters is {found}, but should be {required}",
    )
    for min_voters, severity in ((2, Severity.LOSES), (REPLICAS, Severity.RISKS))
)
BROKER = (
    Rule(
        "unclean.leader.election.enable",
        "false",
        "Topics that do not override it may lose messages, and groups may rewind and repeat some.",
        SET_ON_BROKERS + "unclean.leader.election.enable=false",
        Severity.RISKS,
    ),
    Rule(
        "auto.create.topics.enable",
        "false",
        "A topic that is misspelled, or deleted while in use, is created with the defaults and without groups.",
        "auto.create.topics.enable=false" + RESTART,
        Severity.RISKS,
    ),
    Rule(
        "offsets.retention.minutes",
        WEEK_MINUTES,
        "The offsets of an idle external group expire sooner, and reliamq then deletes records that it has not read.",
        f"offsets.retention.minutes={WEEK_MINUTES}, or more" + RESTART,
        Severity.RISKS,
    ),
)
CLIENT = Rule(
    "tls",
    "on",
    "An eavesdropper can read the credentials and the messages, and can then publish and commit as that user.",
    "Write kafkas:// in the URL.",
    Severity.NOTE,
    required="on where there is a password",
    problem="it authenticates without TLS",
)


def broker_rules(max_batch_bytes: int, *, is_new: bool) -> Sequence[Rule]:
    """Return the rules for the brokers' configs.

    Args:
        max_batch_bytes: The highest `max.message.bytes` of any audited topic.
        is_new: Whether Kafka has yet to create its `__consumer_offsets` topic.
    """
    min_request_bytes = max_batch_bytes + 64 * 1024  # the request around the batch
    request_size = Rule(
        "socket.request.max.bytes",
        min_request_bytes,
        "The broker closes the connection on a batch that the topic allows, and its messages stay in doubt forever.",
        f"socket.request.max.bytes={max(min_request_bytes, REQUEST_BYTES)}" + RESTART,
        Severity.RISKS,
    )
    offsets_replication = Rule(
        "offsets.topic.replication.factor",
        REPLICAS,
        "Committed offsets will have too few replicas: if those are lost, groups start over or skip messages.",
        f"offsets.topic.replication.factor={REPLICAS}" + RESTART,
    )
    return (*BROKER, request_size, *([offsets_replication] if is_new else []))
