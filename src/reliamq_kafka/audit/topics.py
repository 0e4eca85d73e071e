"""Judges one topic and its groups for the audit.  Nothing is read here: callers pass the values."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from reliamq.parts.rules import Audit, names_of
from reliamq.spi import Durability, Severity
from reliamq_kafka.audit import rules
from reliamq_kafka.catalog.commands import words_of
from reliamq_kafka.catalog.own_topics import LOG
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Broker, Partition

__all__ = ["judge_group", "judge_topic"]


def judge_topic(
    settings: KafkaSettings,
    name: str,
    durability: Durability,
    partitions: Sequence[Partition],
    brokers: Sequence[Broker],
    values: Mapping[str, str | None],
    policy: str | None = LOG,
) -> Audit:
    """Return an audit with the findings on a topic's settings and on the replicas of its partitions.

    values: the topic's effective settings; empty if they could not be read.
    durability: how safe the topic must be.
    policy: the `cleanup.policy` that it needs; None: another program decides what it keeps.
    """
    racks = {broker.number: broker.rack for broker in brokers}
    audit = Audit(durability, topic=name, spread=", ".join(map(str, _spread(racks))), **words_of(settings))
    subject, needed = f"topic {name}", int(values.get("min.insync.replicas") or rules.IN_SYNC)
    if values:  # else there is a finding already
        checked = rules.topic_rules(settings.min_insync_replicas, policy)
        audit.check(checked, {name: values}, of=subject, untold="Ask whoever runs the cluster.")
    copies = {str(partition.number): _copies(partition, racks, needed) for partition in partitions}
    audit.check(rules.COPIES, copies, kind="partition", of=subject)
    return audit


def _copies(partition: Partition, racks: Mapping[int, str | None], needed: int) -> dict[str, object]:
    """Return the values of one partition that the rules judge.

    racks: the rack of each broker, by its number.  needed: how many replicas must confirm a message.
    """
    replicas, in_sync = partition.replicas, partition.in_sync
    used = {racks.get(number) for number in replicas}
    without = ", ".join(str(number) for number in replicas if number not in in_sync)
    count = f"{len(in_sync)} of {len(replicas)}, without broker {without}" if without else "all"
    return {
        # Since Kafka 3.7 a topic with one replica confirms by that one, whatever min.insync.replicas says
        "replicas": len(replicas),
        "racks of replicas": None if len(used) == len(replicas) or None in used else len(used),
        "leader": "there" if partition.leader >= 0 else "none",
        "replicas in sync": f"too few: {count}" if len(in_sync) < min(needed, len(replicas)) else count,
    }


def _spread(racks: Mapping[int, str | None]) -> Sequence[int]:
    """Return the numbers of up to three brokers for the replicas of a partition, on as many racks as possible."""
    first_of_rack = {rack: number for number, rack in sorted(racks.items(), reverse=True)}.values()
    return sorted(racks, key=lambda number: (number not in first_of_rack, number))[: rules.REPLICAS]


def judge_group(
    audit: Audit,
    group: str,
    positions: Mapping[int, tuple[int, int, int] | None],
    *,
    is_wanted: bool,
    is_undeclared: bool,
    anchored: Collection[int] = (),
) -> None:
    """Add findings to the audit if a group may never get some messages of a topic.

    That is so where it has no committed offset, or one outside the partition's log.

    group: Kafka's name for it.
    positions: by partition, the committed offset, and where the log begins and ends; None if nothing is committed.
    is_wanted: the audited application has this group.  Nobody may need another one any more, so it stops no start.
    is_undeclared: the audited application has this group, but nobody has declared it.
    anchored: the partitions whose commits have an anchor, from which workers recover after a truncation.
    """
    known = {number: position for number, position in positions.items() if position is not None}
    missing = dict.fromkeys(positions.keys() - known.keys(), 0)
    removed = {number: start - offset for number, (offset, start, _) in known.items() if start > offset}
    cut_off = {number: offset - end for number, (offset, _, end) in known.items() if offset > end}
    truncated = {number: cut_off.pop(number) for number in anchored if number in cut_off}
    for rule, found, where in (
        (rules.UNDECLARED if is_undeclared else rules.FORGOTTEN, "missing", missing),
        (rules.REMOVED_UNREAD, "{} messages before the start of the log", removed),
        (rules.CUT_OFF, "{} messages beyond the end of the log", cut_off),
        (rules.TRUNCATED, "{} messages beyond the end of the log", truncated),
    ):
        if where:
            numbers = [str(number) for number in sorted(where)]
            words = {**audit.words, "group": group, "partitions": ",".join(numbers)}
            shown = f"{found.format(sum(where.values()))} (partition{'s' * (len(where) > 1)} {names_of(numbers)})"
            severity = rule.severity if is_wanted else Severity.RISKS
            audit.say(replace(rule, severity=severity), f"group {group}", shown, rule.fix.format_map(words))
