"""The rules for what needs an operator. They read a service's summary, and do no I/O.

Each rule gives a service at most one problem, however many groups it has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Literal, get_args

from reliamq.monitoring.summary import (
    FindingSummary,
    GroupKey,
    GroupSummary,
    ProcessSummary,
    ServiceSummary,
    VerificationSummary,
)
from reliamq.runtime.text import abbreviate, format_count, format_duration, visible
from reliamq.spi import Finding, OutboxStatus, Severity
from reliamq.topics.groups import SAGA_PREFIX

__all__ = [
    "STATES",
    "UNATTENDED_SECONDS",
    "Diagnosis",
    "Level",
    "assess_service",
    "assess_unreadable",
    "assess_verification",
    "group_level",
    "rank",
    "seems_unattended",
    "select_incidents",
    "worst",
]

Level = Literal["critical", "warning", "unknown", "ok"]
LEVELS = get_args(Level)

OLD_MESSAGE_SECONDS = 300.0
UNATTENDED_SECONDS = 60.0
"""How long a message may wait for a relay or for any consumer, so that a restart is no problem."""
RELAY_HINT_SECONDS = 5.0
SAGA_HOLD = timedelta(minutes=12)
"""How long after a loss a saga's held timeouts explain its lag, including the time to catch up."""
STATES: Mapping[str, Level] = {"missing": "critical", "diverged": "warning", "unknown": "warning"}
"""The states of a sent message that are a problem, worst first. They are also the codes of those problems."""
STEPS = {"missing": "List and repair them", "diverged": "Review them", "unknown": "See why"}
START_CHECK = "Start a worker or a relay, or read its log"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A problem of a service, which needs an operator.

    Attributes:
        code: Identifies the rule. Logic reads this, and never the wording.
        text: The situation.
        step: The next step.
        group: The first affected group, for a rule about the state of groups.
    """

    code: str
    level: Level
    text: str
    step: str
    group: GroupKey | None = None


def rank(level: Level) -> int:
    """Return a sort key that puts the worst level first."""
    return LEVELS.index(level)


def worst(levels: Iterable[Level]) -> Level:
    return min(levels, key=rank, default="ok")


# --- groups -----------------------------------------------------------------------------------------------------------

UNDECLARED = Diagnosis("undeclared", "warning", "The broker lacks {}.", "Start a worker")
PAUSED = Diagnosis("paused", "warning", "An operator has paused {}.", "Resume when ready")
UNATTENDED = Diagnosis("no-consumer", "critical", "Messages are waiting without a consumer in {}.", "Start a worker")
BEHIND = Diagnosis(
    "behind",
    "warning",
    f"Messages have waited for over {format_duration(OLD_MESSAGE_SECONDS)} in {{}}.",
    "Check the retries and the throughput",
)
UNREPORTED = Diagnosis("unreported", "unknown", "The broker has not reported all figures of {}.", "Check the broker")

GROUP_RULES: Mapping[Diagnosis, Callable[[GroupSummary], bool]] = {  # only the first that applies counts
    UNDECLARED: lambda group: group.is_undeclared,
    PAUSED: lambda group: group.is_paused,
    UNATTENDED: lambda group: group.consumers == 0 and _has_waited(group, UNATTENDED_SECONDS),
    BEHIND: lambda group: (group.oldest_seconds or 0) > OLD_MESSAGE_SECONDS,
    UNREPORTED: lambda group: group.lag is None or group.dead_letters is None or group.is_age_estimated,
}


def _has_waited(group: GroupSummary, seconds: float) -> bool:
    return bool(group.lag) and (group.oldest_seconds is None or group.oldest_seconds > seconds)


def _rule_for(group: GroupSummary) -> Diagnosis | None:
    return next((rule for rule, applies in GROUP_RULES.items() if applies(group)), None)


def group_level(group: GroupSummary) -> Level:
    rule = _rule_for(group)
    return worst([rule.level if rule else "ok", "warning" if group.dead_letters else "ok"])


def _assess_groups(summary: ServiceSummary, groups: Sequence[GroupSummary]) -> Iterator[Diagnosis]:
    for rule in GROUP_RULES:
        matches = [group for group in groups if _rule_for(group) is rule]
        if matches and not (rule is UNREPORTED and summary.errors):
            step = _step_for(rule, summary, matches)
            yield replace(rule, text=rule.text.format(_describe(matches)), step=step, group=matches[0].key)

    if failing := [group for group in groups if group.dead_letters]:
        count = sum(group.dead_letters or 0 for group in failing)
        text = f"There {'is' if count == 1 else 'are'} {format_count(count, 'dead letter')} in {_describe(failing)}."
        yield Diagnosis("dead-letters", "warning", text, "Fix the cause and replay")


def _step_for(rule: Diagnosis, summary: ServiceSummary, groups: Sequence[GroupSummary]) -> str:
    if rule is UNATTENDED and _lacks_database(summary):
        return "Check the database first, because workers stop consuming without it"

    is_holding = summary.database_loss is not None and summary.database_loss > datetime.now(UTC) - SAGA_HOLD
    if rule is BEHIND and is_holding and all(group.topic.startswith(SAGA_PREFIX) for group in groups):
        return "Wait, because sagas hold back their timeouts for ten minutes after a loss"
    return rule.step


def _describe(groups: Sequence[GroupSummary]) -> str:
    names = sorted({group.group for group in groups})
    return f"{'group' if len(names) == 1 else 'groups'} {abbreviate(names)}"


# --- services ---------------------------------------------------------------------------------------------------------


def assess_service(
    summary: ServiceSummary, groups: Sequence[GroupSummary], owners: Mapping[GroupKey, str]
) -> Iterator[Diagnosis]:
    """Yield the problems of a service.

    Args:
        summary: The service.
        groups: The groups whose figures come from this service.
        owners: The name of the service that runs each group of the system.
    """
    if summary.verification is not None:
        yield from assess_verification(summary.verification, owners)
    elif summary.is_reconciling and not summary.errors:
        yield Diagnosis("not-reconciled", "unknown", "Sent messages have not been checked.", START_CHECK)

    if summary.errors:
        text = _first_of(summary.errors[0], len(summary.errors), "further error")
        is_cause = _lacks_database(summary) and any(_rule_for(group) is UNATTENDED for group in summary.own_groups)
        yield Diagnosis("read-errors", "critical" if is_cause else "unknown", text, "See the overview")

    if {group.consumers for group in summary.own_groups} == {0} and not _lacks_database(summary):
        yield Diagnosis("no-worker", "unknown", "No worker is running.", "Start one, unless it is restarting")

    yield from _assess_groups(summary, groups)
    yield from _assess_outbox(summary)

    if summary.findings:
        first = max(summary.findings, key=lambda finding: finding.is_critical)
        text = _first_of(first.text, len(summary.findings), "further finding")
        yield Diagnosis("findings", "critical" if first.is_critical else "warning", text, first.fix.removesuffix("."))


def assess_unreadable(error: str, processes: Sequence[ProcessSummary] | None, *, has_dashboard: bool) -> Diagnosis:
    """Return the problem of a service without a summary. `processes` is None if the broker does not list them."""
    stopped = " The broker lists no live process of it." if processes == [] else ""
    step = "Try its dashboard" if has_dashboard else ""
    return Diagnosis("unreadable", "unknown", f"It cannot be read: {error}.{stopped}", step)


def select_incidents(deployment: Iterable[Finding], audit: Iterable[Finding]) -> list[FindingSummary]:
    """Return the findings that need an operator. The audit's risks describe the setup, and not an incident."""
    findings = [finding for finding in deployment if finding.severity in (Severity.LOSES, Severity.RISKS)]
    findings += [finding for finding in audit if finding.severity is Severity.LOSES]
    return [
        FindingSummary(visible(finding.summary), visible(finding.fix), finding.severity is Severity.LOSES)
        for finding in dict.fromkeys(findings)
    ]


def assess_verification(status: VerificationSummary, owners: Mapping[GroupKey, str]) -> Iterator[Diagnosis]:
    """Yield what continuous reconciliation has found, worst first."""
    for state, level in STATES.items():
        if count := getattr(status, state):
            affected = [counts for counts in status.affected if counts.group and getattr(counts, state)]
            names = [
                f"group {counts.group} of {owners[counts.key]}" if counts.key in owners else f"group {counts.group}"
                for counts in affected
            ]
            is_all = sum(getattr(counts, state) for counts in affected) >= count
            where = f"{'' if is_all else ', some of them'} in {abbreviate(names)}" if names else ""
            text = f"{format_count(count, 'sent message')} {'is' if count == 1 else 'are'} {state}{where}."
            yield Diagnosis(state, level, text, STEPS[state])

    if status.is_stale:
        yield Diagnosis("overdue-check", "warning", "Sent messages have not been checked recently.", START_CHECK)
    elif (status.unchecked or not status.is_complete) and not status.unknown:
        yield Diagnosis("partly-reconciled", "unknown", "Sent messages were only partly checked.", "See why")


def _lacks_database(summary: ServiceSummary) -> bool:
    return bool(summary.errors) and summary.outbox_oldest_seconds is None


def _first_of(sentence: str, count: int, noun: str) -> str:
    further = f" ({format_count(count - 1, noun)})" if count > 1 else ""
    return f"{sentence.removesuffix('.')}{further}."


# --- the outbox -------------------------------------------------------------------------------------------------------


def _assess_outbox(summary: ServiceSummary) -> Iterator[Diagnosis]:
    if (age := summary.outbox_oldest_seconds or 0) > UNATTENDED_SECONDS:
        text = f"A message has waited in the outbox for {format_duration(age)}."
        yield Diagnosis("unsent", "critical", text, "Start a relay, or read its log")

    if summary.parked:
        text = f"The outbox has parked {format_count(summary.parked, 'message')} that the broker rejected."
        yield Diagnosis("parked", "warning", text, "Fix the cause and requeue")


def seems_unattended(outbox: OutboxStatus) -> bool:
    """Return whether rows have waited although no relay has tried to send one. This is a hint, not yet a problem."""
    return not outbox.retrying and (outbox.oldest_seconds or 0) >= RELAY_HINT_SECONDS
