"""Counts and merges findings, and says which figures they make meaningless."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from reliamq.parts._finding_codes import tag_of, worst_first
from reliamq.runtime.waits import Reason
from reliamq.spi import Finding, GroupStatus, Severity

__all__ = ["count_by_severity", "known_lag", "mark_cut_off", "merge_findings", "stops_consuming"]

BACKLOG_FIELDS = frozenset({"unfinished", "oldest_seconds"})


def count_by_severity(findings: Sequence[Finding] | None) -> Mapping[Severity, int]:
    """Count findings, or a failure to read any. After a failed check, no severity is known to have none."""
    counts = Counter([Severity.UNSEEN] if findings is None else [finding.severity for finding in findings])
    return counts if counts[Severity.UNSEEN] else {severity: counts[severity] for severity in Severity}


def merge_findings(newer: Sequence[Finding], older: Iterable[Finding]) -> list[Finding]:
    """Return the findings worst first, without the older ones for whose resource and setting there is a newer one."""
    names = {(finding.subject, finding.setting) for finding in newer}
    return worst_first([*newer, *(finding for finding in older if (finding.subject, finding.setting) not in names)])


def stops_consuming(finding: Finding) -> bool:
    """Return whether a finding says that the application receives nothing for a topic or a group."""
    return tag_of(finding).code in (Reason.GROUP_SUSPENDED, Reason.TOPIC_MOVED)


def mark_cut_off(groups: Iterable[GroupStatus], findings: Iterable[Finding]) -> list[GroupStatus]:
    """Mark the backlog of a group as inexact if its messages are on another broker, or under another name."""
    cut_off = {(tag.topic, tag.group) for tag in map(tag_of, filter(stops_consuming, findings))}
    return [
        status
        if cut_off.isdisjoint([(status.topic, None), (status.topic, status.group)])
        else replace(status, estimates=status.estimates | BACKLOG_FIELDS)
        for status in groups
    ]


def known_lag(status: GroupStatus) -> int | None:
    """Return a group's lag, or None if part of its backlog could not be read and the rest is empty."""
    return None if not status.unfinished and status.estimates >= BACKLOG_FIELDS else status.unfinished
