"""Counts the findings of the status for a gauge, and says which figures they make meaningless."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from reliamq.spi import Finding, GroupStatus, Severity

__all__ = [
    "MOVED",
    "SUSPENDED",
    "count_by_severity",
    "known_lag",
    "mark_cut_off",
    "stops_consuming",
]

MOVED = "its broker"
"""The `Finding.setting` of a topic that is on a broker which the application lacks."""
SUSPENDED = "suspended"
"""The `Finding.found` of a group whose workers wait because of a rename or a removal."""
BACKLOG_FIELDS = frozenset({"unfinished", "oldest_seconds"})


def count_by_severity(findings: Sequence[Finding] | None) -> Mapping[Severity, int]:
    """Count findings, or a failure to read any. After a failed check, no severity is known to have none."""
    counts = Counter([Severity.UNSEEN] if findings is None else [finding.severity for finding in findings])
    return counts if counts[Severity.UNSEEN] else {severity: counts[severity] for severity in Severity}


def stops_consuming(finding: Finding) -> bool:
    """Return whether a finding says that the application receives nothing for a topic or a group."""
    return finding.found == SUSPENDED or (finding.setting == MOVED and finding.subject.startswith("topic "))


def mark_cut_off(groups: Iterable[GroupStatus], findings: Iterable[Finding]) -> list[GroupStatus]:
    """Mark the backlog of a group as inexact if its messages are on another broker, or under another name."""
    subjects = {finding.subject for finding in findings if stops_consuming(finding)}
    return [
        status
        if subjects.isdisjoint([f"topic {status.topic}", f"group '{status.group}' of topic '{status.topic}'"])
        else replace(status, estimates=status.estimates | BACKLOG_FIELDS)
        for status in groups
    ]


def known_lag(status: GroupStatus) -> int | None:
    """Return a group's lag, or None if part of its backlog could not be read and the rest is empty."""
    return None if not status.unfinished and status.estimates >= BACKLOG_FIELDS else status.unfinished
