"""Lists how long messages have waited, for `reliamq status --max-age` with and without `--all`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from reliamq.monitoring.findings import stops_consuming
from reliamq.monitoring.status import Status
from reliamq.monitoring.summary import GroupSummary, summarize_group
from reliamq.spi import Finding, OutboxStatus

__all__ = ["Age", "group_age", "list_ages", "list_gaps", "outbox_age"]

UNKNOWN = "the age of its messages is unknown"


@dataclass(frozen=True, slots=True)
class Age:
    """How long the oldest pending message of a group or an outbox has waited.

    Attributes:
        seconds: The known age. With a doubt, it is only a lower bound.
        doubt: Why a message may be older, or empty.
        noun: What the subject holds.
    """

    subject: str
    seconds: float = 0
    doubt: str = ""
    noun: str = "message"


def group_age(group: GroupSummary) -> Age:
    subject = f"topic '{group.topic}', group '{group.group}'"
    if group.is_age_estimated:
        return Age(subject, group.oldest_seconds or 0, "the broker does not report the age of some messages")
    return Age(subject, doubt=UNKNOWN) if group.oldest_seconds is None else Age(subject, group.oldest_seconds)


def outbox_age(subject: str, seconds: float | None) -> Age:
    """Describe an outbox. `seconds` is None if it could not be read."""
    return Age(subject, doubt=UNKNOWN) if seconds is None else Age(subject, seconds, noun="row")


def list_gaps(findings: Iterable[Finding], silent_brokers: Iterable[str]) -> list[tuple[str, str]]:
    """Return the subject and the doubt for the messages that are in no figure of a service."""
    cut_off = [finding.subject for finding in findings if stops_consuming(finding)]
    gaps = [(subject, "this application receives none of its messages") for subject in cut_off]
    return gaps + [(broker, "it did not report the age of its messages") for broker in silent_brokers]


def list_ages(status: Status) -> Iterator[Age]:
    """Yield the ages of one application."""
    silent_brokers = ["the backend"] if status.groups is None else [f"broker '{name}'" for name in status.away]
    for subject, doubt in list_gaps(status.findings, silent_brokers):
        yield Age(subject, doubt=doubt)

    for group in status.groups or ():
        yield group_age(summarize_group(group))

    outboxes: Mapping[str, OutboxStatus | Exception | None] = {"the outbox": status.outbox}
    if status.tenants is not None:
        outboxes = {f"the outbox of tenant '{name}'": outbox for name, outbox in status.tenants.items()}
    for subject, outbox in outboxes.items():
        if outbox is not None:
            yield outbox_age(subject, None if isinstance(outbox, Exception) else outbox.oldest_seconds or 0)
