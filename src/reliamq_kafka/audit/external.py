"""Reports what reliamq cannot guarantee on an external topic (C13).

Only the topic's owner can change its retention, so none of these findings prevents startup. The replicas of such a
topic are audited like those of any other.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Finding, Severity, TopicSpec
from reliamq_kafka.audit import rules
from reliamq_kafka.catalog.internal_topics import COMPACT_POLICY, DELETE_POLICY
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES

__all__ = ["MISSING_TOPIC", "with_limits"]

PROMISE = "C13"
KEEP_UP = "Keep the workers running and watch 'reliamq status', or ask the topic's owner for a longer retention."
MISSING_TOPIC = replace(
    rules.MISSING_TOPIC,
    safe="made by its owner",
    severity=Severity.LOSES,
    fix="Correct the name, or have the topic's owner create it: reliamq never creates an external topic.",
)
RETENTION = tuple(
    Rule(
        setting,
        "-1",
        f"Kafka deletes records {when}, even if a group has not read them; its worker logs an error and continues.",
        KEEP_UP,
        Severity.RISKS,
        needed_for=rules.ALWAYS,
    )
    for setting, when in (("retention.ms", "of that age"), ("retention.bytes", "from a partition of that size"))
)
COMPACTION = Rule(
    "cleanup.policy",
    lambda found: COMPACT_POLICY not in found,
    "Compaction keeps only the last record of each key, so a lagging group silently misses the others.",
    "Write handlers that need only the last record of a key, or ask the topic's owner for a topic without compaction.",
    Severity.RISKS,
    needed_for=rules.ALWAYS,
    required=DELETE_POLICY,
)


def with_limits(spec: TopicSpec, findings: Sequence[Finding], values: Mapping[str, str | None]) -> Sequence[Finding]:
    """Return the findings for an external topic, with those about the guarantees that do not hold there.

    Args:
        spec: The topic's declaration.
        findings: The findings for its replicas and its groups.
        values: Its effective configs, or an empty mapping if they could not be read.
    """
    limits = Audit(spec.durability)
    limits.check(list(_rules_for(spec, values)), {spec.name: values}, of=f"topic {spec.name}")
    return [*map(_as_external, findings), *(replace(finding, promise=PROMISE) for finding in limits.findings)]


def _rules_for(spec: TopicSpec, values: Mapping[str, str | None]) -> Iterator[Rule]:
    yield COMPACTION
    if DELETE_POLICY in (values.get("cleanup.policy") or ""):  # otherwise Kafka ignores the retention
        yield from RETENTION
    if spec.groups:
        yield _fits_return_topic(spec.max_message_bytes + OVERHEAD_BYTES)


def _fits_return_topic(max_bytes: int) -> Rule:
    return Rule(
        "max.message.bytes",
        lambda found: int(found) <= max_bytes,
        "A larger record is handled, but a long retry waits in its partition, and it cannot be replayed.",
        "Declare the topic with max_message_bytes={found}.",
        Severity.NOTE,
        required=f"at most {max_bytes}",
    )


def _as_external(finding: Finding) -> Finding:
    """Downgrade a finding that only says that retention overtook a group, so that it does not prevent startup."""
    if finding.why != rules.DELETED_UNREAD.why:
        return finding
    return replace(finding, severity=Severity.RISKS, fix=KEEP_UP, promise=PROMISE)
