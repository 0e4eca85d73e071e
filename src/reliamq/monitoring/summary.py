"""The state of a service as the assessment reads it: names and figures, and nothing from any message.

Dashboards send it to each other, and are upgraded separately. So unknown fields are ignored, and a new field needs a
default. The limits keep a faulty peer from breaking the page that shows it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Annotated

from pydantic import AfterValidator, AwareDatetime, Field

from reliamq.monitoring.findings import known_lag
from reliamq.spi import GroupStatus

__all__ = [
    "MAX_SERVICES",
    "FindingSummary",
    "GroupCounts",
    "GroupKey",
    "GroupSummary",
    "ProcessSummary",
    "ServiceSummary",
    "VerificationSummary",
    "summarize_group",
]

MAX_SERVICES = 100
MAX_ENTRIES = 10_000
MAX_CHARACTERS = 1000

Text = Annotated[str, AfterValidator(lambda text: text[:MAX_CHARACTERS])]
Number = Annotated[int, Field(ge=0, lt=2**63)]
Seconds = Annotated[float, Field(allow_inf_nan=False)]
Time = Annotated[AwareDatetime, Field(gt=datetime(1900, 1, 1, tzinfo=UTC), lt=datetime(3000, 1, 1, tzinfo=UTC))]
LIMITED = Field(max_length=MAX_ENTRIES, fail_fast=True)

GroupKey = tuple[str, str]
"""The topic and the name of a consumer group."""


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """One consumer group of a topic that the service declares. None means unknown.

    Attributes:
        is_own: Whether the service has its handlers.
        oldest_seconds: The age of its oldest pending message, or 0 if there is none.
        is_undeclared: Whether the broker has responded, and lacks the group.
        is_age_estimated: Whether a message may be older than `oldest_seconds`.
    """

    topic: Text
    group: Text
    is_own: bool = False
    lag: Number | None = None
    oldest_seconds: Seconds | None = None
    dead_letters: Number | None = None
    consumers: Number | None = None
    is_paused: bool = False
    is_undeclared: bool = False
    is_age_estimated: bool = False

    @property
    def key(self) -> GroupKey:
        return self.topic, self.group


@dataclass(frozen=True, slots=True)
class GroupCounts:
    """The messages that a publisher cannot account for in one group. `unknown` does not include `diverged`."""

    topic: Text
    group: Text
    missing: Number = 0
    unknown: Number = 0
    diverged: Number = 0

    @property
    def key(self) -> GroupKey:
        return self.topic, self.group


@dataclass(frozen=True, slots=True)
class VerificationSummary:
    """See `reliamq.history.ReconciliationStatus`, except that `unknown` does not include `diverged`."""

    checked_at: Time
    verified_until: Time | None
    is_complete: bool
    is_stale: bool
    topics: Annotated[list[Text], LIMITED]
    missing: Number = 0
    unknown: Number = 0
    diverged: Number = 0
    affected: Annotated[list[GroupCounts], LIMITED] = field(default_factory=list)
    unchecked: Annotated[list[tuple[Text, Text | None]], LIMITED] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class FindingSummary:
    """A finding that needs an operator. It is critical if messages can be lost now."""

    text: Text
    fix: Text
    is_critical: bool


@dataclass(frozen=True, slots=True)
class ProcessSummary:
    """A live process and its version of reliamq. An empty name stands for processes that do not report theirs."""

    name: Text
    roles: Annotated[list[Text], LIMITED]
    version: Text

    @property
    def description(self) -> str:
        return ", ".join([self.name or "unnamed processes", *self.roles, f"reliamq {self.version}"])


@dataclass(frozen=True, slots=True)
class ServiceSummary:
    """The state of one service.

    Attributes:
        database_id: Distinguishes services with the same name. Empty if it is unknown.
        topics: The topics that it declares.
        processes: None if they cannot be listed.
        verification: The result of its continuous reconciliation, if there is one.
        is_reconciling: Whether there should be such a result.
        database_loss: When it last noticed that one of its databases had lost data.
        broker_loss: When it last noticed that a broker had lost data.
        errors: Says what its dashboard has not read.
        peers: The name and the URL of each entry in its setting `services`. The URL is empty for a `database`.
        gaps: The topics, groups and brokers whose messages are in none of its figures, each with the reason.
    """

    name: Text
    database_id: Text
    topics: Annotated[list[Text], LIMITED]
    groups: Annotated[list[GroupSummary], LIMITED]
    processes: Annotated[list[ProcessSummary], LIMITED] | None = None
    outbox_oldest_seconds: Seconds | None = None
    parked: Number = 0
    verification: VerificationSummary | None = None
    is_reconciling: bool = False
    database_loss: Time | None = None
    broker_loss: Time | None = None
    findings: Annotated[list[FindingSummary], LIMITED] = field(default_factory=list)
    errors: Annotated[list[Text], LIMITED] = field(default_factory=list)
    peers: Annotated[list[tuple[Text, Text]], LIMITED] = field(default_factory=list)
    gaps: Annotated[list[tuple[Text, Text]], LIMITED] = field(default_factory=list)

    @property
    def own_groups(self) -> list[GroupSummary]:
        return [group for group in self.groups if group.is_own]


def summarize_group(status: GroupStatus) -> GroupSummary:
    """Return the figures of a group. An estimate that has found nothing is unknown."""
    is_age_estimated = "oldest_seconds" in status.estimates
    return GroupSummary(
        status.topic,
        status.group,
        lag=known_lag(status),
        oldest_seconds=status.oldest_seconds if is_age_estimated else status.oldest_seconds or 0,
        dead_letters=None if not status.dead_letters and "dead_letters" in status.estimates else status.dead_letters,
        consumers=None if "members" in status.estimates else len(status.members),
        is_age_estimated=is_age_estimated,
    )
