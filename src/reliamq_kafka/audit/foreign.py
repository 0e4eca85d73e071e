"""Says what reliamq cannot promise on a topic of another program (C13).

Only the topic's owner can change its retention, so none of these findings stops a start.  The replicas of such a topic
are judged like those of any other.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Finding, Severity, TopicSpec
from reliamq_kafka.audit import rules
from reliamq_kafka.catalog.own_topics import LOG, TABLE
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES

__all__ = ["MISSING_TOPIC", "with_limits"]

PROMISE = "C13"
KEEP_UP = "Keep the workers running and watch 'reliamq status', or ask the topic's owner to keep records for longer."
MISSING_TOPIC = replace(
    rules.MISSING_TOPIC,
    safe="made by its owner",
    severity=Severity.LOSES,
    fix="Correct the name, or let the other program make it: reliamq never creates a foreign topic.",
)
RETENTION = tuple(
    Rule(
        setting,
        "-1",
        f"Kafka removes records {when}, even if a group has not read them; its worker logs an error and goes on.",
        KEEP_UP,
        Severity.RISKS,
        needed_for=rules.ALWAYS,
    )
    for setting, when in (("retention.ms", "of that age"), ("retention.bytes", "from a partition of that size"))
)
COMPACTION = Rule(
    "cleanup.policy",
    lambda found: TABLE not in found,
    "Kafka keeps only the last record of each key, so a group that is behind never gets the others, and is not told.",
    "Write handlers that need only the last record of a key, or ask the topic's owner for a topic without compaction.",
    Severity.RISKS,
    needed_for=rules.ALWAYS,
    required=LOG,
)


def with_limits(spec: TopicSpec, findings: Sequence[Finding], values: Mapping[str, str | None]) -> Sequence[Finding]:
    """Return the findings on a foreign topic, together with those on what cannot be promised there.

    findings: on its replicas and its groups.  values: its effective settings; empty if they could not be read.
    """
    limits = Audit(spec.durability)
    limits.check(list(_rules_for(spec, values)), {spec.name: values}, of=f"topic {spec.name}")
    return [*map(_as_foreign, findings), *(replace(finding, promise=PROMISE) for finding in limits.findings)]


def _rules_for(spec: TopicSpec, values: Mapping[str, str | None]) -> Iterator[Rule]:
    yield COMPACTION
    if LOG in (values.get("cleanup.policy") or ""):  # otherwise Kafka ignores the retention
        yield from RETENTION
    if spec.groups:
        yield _fits_return_topic(spec.max_message_bytes + OVERHEAD_BYTES)


def _fits_return_topic(largest: int) -> Rule:
    return Rule(
        "max.message.bytes",
        lambda found: int(found) <= largest,
        "A larger record is handled, but waits in its partition for a long retry, and cannot be replayed.",
        "Declare the topic with max_message_bytes={found}.",
        Severity.NOTE,
        required=f"at most {largest}",
    )


def _as_foreign(finding: Finding) -> Finding:
    """Return a finding that stops no start if it only says that the topic's retention was faster than a group."""
    if finding.why != rules.REMOVED_UNREAD.why:
        return finding
    return replace(finding, severity=Severity.RISKS, fix=KEEP_UP, promise=PROMISE)
