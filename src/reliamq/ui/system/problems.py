"""The rules for what needs an operator. Each rule gives a service at most one sentence, however many groups it has."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from reliamq.ui.formats import abbreviate, format_count, format_duration
from reliamq.ui.system.inventory import KnownService
from reliamq.ui.system.results import Level, ServiceProblem, worst
from reliamq.ui.system.summary import GroupKey, GroupSummary, ServiceSummary, VerificationSummary
from reliamq.ui.system.verification import STATES

__all__ = ["group_level", "list_problems"]

OLD_MESSAGE_SECONDS = 300.0
UNATTENDED_SECONDS = 60.0
"""How long a message may wait for a relay or for any consumer, so that a restart is no problem."""
SAGA_HOLD = timedelta(minutes=12)
"""How long after a loss a saga's held timeouts explain its lag, including the time to catch up."""
STEPS = {"missing": "List and repair them", "diverged": "Review them", "unknown": "See why"}
START_CHECK = "Start a worker or a relay, or read its log"


@dataclass(frozen=True, slots=True)
class _GroupRule:
    level: Level
    applies: Callable[[GroupSummary], bool]
    text: str
    step: str


UNATTENDED = _GroupRule(
    "critical",
    lambda group: group.consumers == 0 and _has_waited(group, UNATTENDED_SECONDS),
    "Messages are waiting without a consumer in {}.",
    "Start a worker",
)
BEHIND = _GroupRule(
    "warning",
    lambda group: (group.oldest_seconds or 0) > OLD_MESSAGE_SECONDS,
    f"Messages have waited for over {format_duration(OLD_MESSAGE_SECONDS)} in {{}}.",
    "Check the retries and the throughput",
)
GROUP_RULES = (  # only the first that applies counts
    _GroupRule("warning", lambda group: group.is_undeclared, "The broker lacks {}.", "Start a worker"),
    _GroupRule("warning", lambda group: group.is_paused, "An operator has paused {}.", "Resume when ready"),
    UNATTENDED,
    BEHIND,
    _GroupRule(
        "unknown",
        lambda group: group.lag is None or group.dead_letters is None,
        "The broker has not reported all figures of {}.",
        "Check the broker",
    ),
)


def _has_waited(group: GroupSummary, seconds: float) -> bool:
    return bool(group.lag) and (group.oldest_seconds is None or group.oldest_seconds > seconds)


def _rule_for(group: GroupSummary) -> _GroupRule | None:
    return next((rule for rule in GROUP_RULES if rule.applies(group)), None)


def group_level(group: GroupSummary) -> Level:
    rule = _rule_for(group)
    return worst([rule.level if rule else "ok", "warning" if group.dead_letters else "ok"])


def list_problems(
    service: KnownService, groups: Sequence[GroupSummary], owners: Mapping[GroupKey, str]
) -> Iterator[ServiceProblem]:
    """Yield the problems of a service.

    Args:
        service: The service.
        groups: The groups whose figures come from its dashboard.
        owners: The name of the service that runs each group of the system.
    """
    if (summary := service.summary) is None:
        step = "Try its dashboard" if service.url else ""
        stopped = " The broker lists no live process of it." if service.processes == [] else ""
        text = f"It cannot be read: {service.error}.{stopped}"
        yield ServiceProblem("unknown", service.name, text, step, service.link())
        return

    if summary.verification is not None:
        yield from _verification_problems(service, summary.verification, owners)
    elif summary.is_reconciling and not summary.errors:
        yield ServiceProblem("unknown", service.name, "Sent messages have not been checked.", START_CHECK, None)

    if summary.errors:
        further = f" ({format_count(len(summary.errors) - 1, 'further error')})" if summary.errors[1:] else ""
        text = f"{summary.errors[0].removesuffix('.')}{further}."
        is_cause = _lacks_database(summary) and any(_rule_for(group) is UNATTENDED for group in summary.own_groups)
        level: Level = "critical" if is_cause else "unknown"
        yield ServiceProblem(level, service.name, text, "See the overview", service.link())

    if {group.consumers for group in summary.own_groups} == {0} and not _lacks_database(summary):
        yield ServiceProblem(
            "unknown", service.name, "No worker is running.", "Start one, unless it is restarting", None
        )

    yield from _group_problems(service, summary, groups)
    yield from _outbox_problems(service, summary)
    yield from _finding_problems(service, summary)


def _verification_problems(
    service: KnownService, status: VerificationSummary, owners: Mapping[GroupKey, str]
) -> Iterator[ServiceProblem]:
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
            yield ServiceProblem(level, service.name, text, STEPS[state], service.link("reconciliation", state=state))

    if status.is_stale:
        text = "Sent messages have not been checked recently."
        yield ServiceProblem("warning", service.name, text, START_CHECK, None)
    elif (status.unchecked or not status.is_complete) and not status.unknown:
        text = "Sent messages were only partly checked."
        yield ServiceProblem("unknown", service.name, text, "See why", service.link("reconciliation"))


def _lacks_database(summary: ServiceSummary) -> bool:
    return bool(summary.errors) and summary.outbox_oldest_seconds is None


def _step_for(rule: _GroupRule, summary: ServiceSummary, groups: Sequence[GroupSummary]) -> str:
    if rule is UNATTENDED and _lacks_database(summary):
        return "Check the database first, because workers stop consuming without it"

    is_holding = summary.database_loss is not None and summary.database_loss > datetime.now(UTC) - SAGA_HOLD
    if rule is BEHIND and is_holding and all(group.topic.startswith("saga.") for group in groups):
        return "Wait, because sagas hold back their timeouts for ten minutes after a loss"
    return rule.step


def _group_problems(
    service: KnownService, summary: ServiceSummary, groups: Sequence[GroupSummary]
) -> Iterator[ServiceProblem]:
    for rule in GROUP_RULES:
        matches = [group for group in groups if _rule_for(group) is rule]
        if matches and not (rule.level == "unknown" and summary.errors):
            url = service.link("group", topic=matches[0].topic, group=matches[0].group)
            step = _step_for(rule, summary, matches)
            yield ServiceProblem(rule.level, service.name, rule.text.format(_describe(matches)), step, url)

    if failing := [group for group in groups if group.dead_letters]:
        count = sum(group.dead_letters or 0 for group in failing)
        text = f"There {'is' if count == 1 else 'are'} {format_count(count, 'dead letter')} in {_describe(failing)}."
        yield ServiceProblem("warning", service.name, text, "Fix the cause and replay", service.link("failures"))


def _describe(groups: Sequence[GroupSummary]) -> str:
    names = sorted({group.group for group in groups})
    return f"{'group' if len(names) == 1 else 'groups'} {abbreviate(names)}"


def _outbox_problems(service: KnownService, summary: ServiceSummary) -> Iterator[ServiceProblem]:
    if (age := summary.outbox_oldest_seconds or 0) > UNATTENDED_SECONDS:
        text = f"A message has waited in the outbox for {format_duration(age)}."
        yield ServiceProblem("critical", service.name, text, "Start a relay, or read its log", None)

    if summary.parked:
        text = f"The outbox has parked {format_count(summary.parked, 'message')} that the broker rejected."
        url = service.link("failures", place="parked")
        yield ServiceProblem("warning", service.name, text, "Fix the cause and requeue", url)


def _finding_problems(service: KnownService, summary: ServiceSummary) -> Iterator[ServiceProblem]:
    if summary.findings:
        first = max(summary.findings, key=lambda finding: finding.is_critical)
        further = f" ({format_count(len(summary.findings) - 1, 'further finding')})" if summary.findings[1:] else ""
        text = f"{first.text.removesuffix('.')}{further}."
        yield ServiceProblem(
            "critical" if first.is_critical else "warning", service.name, text, first.fix.removesuffix("."), None
        )
