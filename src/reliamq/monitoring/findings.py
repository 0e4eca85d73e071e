"""Counts the findings of the status for a gauge, and says which figures they make meaningless."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf
from weakref import WeakKeyDictionary

from reliamq.monitoring.status import Status
from reliamq.parts._acceptance import apply_acceptance
from reliamq.spi import ConfigurationError, Finding, GroupStatus, NotPermitted, Severity, StoreUnavailable, TopicSpec
from reliamq.stores import Databases
from reliamq.stores.pauses import Paused

__all__ = [
    "MOVED",
    "SUSPENDED",
    "FindingsCache",
    "StatusHook",
    "count_by_severity",
    "known_lag",
    "mark_cut_off",
    "read_findings",
    "stops_consuming",
]

StatusHook = Callable[[Status, Databases], Awaitable[Status]]

MOVED = "its broker"
"""The `Finding.setting` of a topic that is on a broker which the application lacks."""
SUSPENDED = "suspended"
"""The `Finding.found` of a group whose workers wait because of a rename or a removal."""
BACKLOG_FIELDS = frozenset({"unfinished", "oldest_seconds"})


class FindingsCache:
    """Lets each reader of the status, which has its own `Databases`, reuse the findings of a check for a while."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._entries = WeakKeyDictionary[Databases, tuple[float, Sequence[Finding]]]()

    async def read(self, databases: Databases, check: Callable[[], Awaitable[Sequence[Finding]]]) -> Sequence[Finding]:
        """Return the recent findings of a check, or run it. The setting `accepted_findings` is applied."""
        checked_at, findings = self._entries.get(databases, (-inf, ()))
        if time.monotonic() >= checked_at + self._seconds:
            findings = await check()
            self._entries[databases] = (time.monotonic(), findings)
        return apply_acceptance(findings, databases.settings.accepted_findings)


async def read_findings(hooks: Iterable[StatusHook], specs: Sequence[TopicSpec], databases: Databases) -> Status:
    """Return a status that has only the pauses, and what these hooks add."""
    status = Status(None, (), None, paused=await _read_pauses(specs, databases))
    for hook in hooks:
        status = await hook(status, databases)
    return status


async def _read_pauses(specs: Sequence[TopicSpec], databases: Databases) -> Mapping[str, Paused] | None:
    if databases.settings.database is None:
        return {}

    from reliamq.database.sqlite import missing_file  # these load SQLAlchemy
    from reliamq.stores.lock_table.pauses import SqlPauses

    engine = await databases.main_engine("pausing a group")
    groups = sorted({group.name for spec in specs for group in spec.groups})
    try:
        return {} if missing_file(engine) else await SqlPauses(engine, databases.settings.tables).read(groups)
    except (NotPermitted, ConfigurationError, StoreUnavailable):  # the checks report an outage of the database
        return None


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
