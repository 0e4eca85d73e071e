"""Checks one topic and its groups against the audit rules. Callers read the values and pass them in."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from reliamq.parts.rules import Audit, names_of
from reliamq.spi import Durability, Finding, Severity, TopicSpec
from reliamq_kafka.audit import rules
from reliamq_kafka.catalog.commands import command_placeholders
from reliamq_kafka.catalog.internal_topics import DELETE_POLICY
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Broker, Partition

__all__ = ["check_group", "check_topic", "compare_partitions"]


def check_topic(
    settings: KafkaSettings,
    name: str,
    durability: Durability,
    partitions: Sequence[Partition],
    brokers: Sequence[Broker],
    values: Mapping[str, str | None],
    policy: str | None = DELETE_POLICY,
) -> Audit:
    """Return an audit with the findings for a topic's configs and the replicas of its partitions.

    Args:
        settings: The cluster's settings.
        name: The name of the topic.
        durability: The durability that the topic requires.
        partitions: The topic's partitions.
        brokers: The live brokers.
        values: The topic's effective configs, or an empty mapping if they could not be read.
        policy: The `cleanup.policy` that the topic needs, or None for an external topic, whose owner decides.
    """
    racks = {broker.number: broker.rack for broker in brokers}
    audit = Audit(durability, topic=name, spread=", ".join(map(str, _spread(racks))), **command_placeholders(settings))
    subject = f"topic {name}"
    min_in_sync = int(values.get("min.insync.replicas") or rules.IN_SYNC)
    if values:  # otherwise the failed read is already a finding
        checked = rules.topic_rules(settings.min_insync_replicas, policy)
        audit.check(checked, {name: values}, of=subject, untold="Ask a cluster administrator.")

    replication = {
        str(partition.number): _replication_values(partition, racks, min_in_sync) for partition in partitions
    }
    audit.check(rules.REPLICATION, replication, kind="partition", of=subject)
    return audit


def compare_partitions(settings: KafkaSettings, spec: TopicSpec, count: int) -> Iterator[Finding]:
    """Yield a finding if a topic's number of partitions differs from one that the application has chosen."""
    configured = settings.partitions if "partitions" in settings.model_fields_set else None
    wanted = spec.partitions or configured
    if wanted is None or count == wanted or spec.partitions == 1:  # schedule topics used to have the default number
        return

    if count < wanted:
        why = "The number applies only to a new topic, and limits how many workers of a group can consume it."
        fix = f"Run: reliamq repartition MODULE:APP {spec.name} --partitions {wanted}"
    else:
        why = "A topic cannot lose partitions; no messages are lost."
        fix = f"Declare the topic with partitions={count}."
    problem = f"the number of partitions is {count}, but should be {wanted}"
    yield Finding(
        Severity.NOTE, f"topic {spec.name}", "partitions", str(count), str(wanted), why, fix, "S1", problem=problem
    )


def _replication_values(partition: Partition, racks: Mapping[int, str | None], min_in_sync: int) -> dict[str, object]:
    """Return the values of one partition that the replication rules check. `racks` has each broker's rack, by id."""
    replicas = partition.replicas
    in_sync = partition.in_sync
    used = {racks.get(number) for number in replicas}
    out_of_sync = ", ".join(str(number) for number in replicas if number not in in_sync)
    count = f"{len(in_sync)} of {len(replicas)}, without broker {out_of_sync}" if out_of_sync else "all"
    return {
        # Since Kafka 3.7, a topic with one replica acknowledges writes regardless of min.insync.replicas.
        "replicas": len(replicas),
        "racks of replicas": None if len(used) == len(replicas) or None in used else len(used),
        "leader": "there" if partition.leader >= 0 else "none",
        "replicas in sync": f"too few: {count}" if len(in_sync) < min(min_in_sync, len(replicas)) else count,
    }


def _spread(racks: Mapping[int, str | None]) -> Sequence[int]:
    """Return the ids of up to three brokers for a partition's replicas, in as many racks as possible."""
    first_of_rack = {rack: number for number, rack in sorted(racks.items(), reverse=True)}.values()
    return sorted(racks, key=lambda number: (number not in first_of_rack, number))[: rules.REPLICAS]


def check_group(
    audit: Audit,
    group: str,
    positions: Mapping[int, tuple[int, int, int] | None],
    *,
    is_wanted: bool,
    is_undeclared: bool,
    anchored: Collection[int] = (),
) -> None:
    """Add findings if a group may miss messages: where it has no committed offset, or one that is out of range.

    Args:
        audit: Collects the findings.
        group: The id of the consumer group.
        positions: For each partition, the committed offset, the log start offset and the high watermark, or None if
            there is no commit.
        is_wanted: Whether the audited application has this group. Any other group may be obsolete, so its findings do
            not prevent startup.
        is_undeclared: Whether the audited application has this group, but it was never declared.
        anchored: The partitions whose commits have an anchor, from which workers recover after a truncation.
    """
    known = {number: position for number, position in positions.items() if position is not None}
    missing = dict.fromkeys(positions.keys() - known.keys(), 0)
    removed = {number: start - offset for number, (offset, start, _) in known.items() if start > offset}
    beyond_end = {number: offset - end for number, (offset, _, end) in known.items() if offset > end}
    truncated = {number: beyond_end.pop(number) for number in anchored if number in beyond_end}
    for rule, found, affected in (
        (rules.UNDECLARED if is_undeclared else rules.OFFSETS_MISSING, "missing", missing),
        (rules.DELETED_UNREAD, "{} messages before the start of the log", removed),
        (rules.BEYOND_LOG_END, "{} messages beyond the end of the log", beyond_end),
        (rules.TRUNCATED, "{} messages beyond the end of the log", truncated),
    ):
        if affected:
            numbers = [str(number) for number in sorted(affected)]
            placeholders = {**audit.words, "group": group, "partitions": ",".join(numbers)}
            shown = f"{found.format(sum(affected.values()))} (partition{'s' * (len(affected) > 1)} {names_of(numbers)})"
            severity = rule.severity if is_wanted else Severity.RISKS
            audit.say(replace(rule, severity=severity), f"group {group}", shown, rule.fix.format_map(placeholders))
