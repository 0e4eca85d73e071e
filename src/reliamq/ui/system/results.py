"""The responses of the system page. A null figure is unknown, and a null URL means that no dashboard is known.

URLs of this service's own pages are relative.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Literal

from reliamq.monitoring.assessment import Level
from reliamq.monitoring.summary import ProcessSummary
from reliamq.runtime.text import abbreviate, format_count

__all__ = [
    "NO_SENT_ROWS",
    "DataLoss",
    "GroupFlow",
    "RepairDuty",
    "ServiceProblem",
    "ServiceView",
    "SystemView",
    "Verdict",
]


@dataclass(frozen=True, slots=True)
class ServiceProblem:
    """Something that needs an operator.

    Attributes:
        service: The service in which to act.
        text: The situation.
        step: The next step.
        url: The page for that step.
    """

    level: Level
    service: str
    text: str
    step: str
    url: str | None


@dataclass(frozen=True, slots=True)
class Verdict:
    """A state of verification, such as `471 missing`, and the publisher's page that lists those messages."""

    level: Level
    text: str
    url: str | None = None


NO_SENT_ROWS = Verdict("unknown", "no sent rows")
"""The publishers' checks work, but their outboxes have kept nothing of a topic. It is idle, or published directly."""


@dataclass(frozen=True, slots=True)
class RepairDuty:
    """A publisher that has not confirmed that a loss is repaired."""

    publisher: str
    verdict: Verdict


@dataclass(frozen=True, slots=True)
class DataLoss:
    """A loss that is recent, or not repaired.

    Attributes:
        services: The services that have noticed it.
        is_open: Whether messages may still be missing because of it.
        advice: What is left to do.
    """

    server: Literal["database", "broker"]
    services: list[str]
    noticed_at: datetime
    is_open: bool
    advice: str
    duties: list[RepairDuty]

    @property
    def headline(self) -> str:
        subject = "A broker" if self.server == "broker" else f"The database of {self.services[0]}"
        return f"{subject} has lost data." if self.is_open else f"{subject} lost data earlier."


@dataclass(frozen=True, slots=True)
class GroupFlow:
    """The way of a topic's messages to one consumer group.

    Attributes:
        group: Empty if the topic has no known group.
        service: The service that runs the group, or null if that is unknown.
        oldest_seconds: The age of its oldest pending message, or 0 if there is none.
    """

    level: Level
    publishers: list[str]
    topic: str
    group: str
    service: str | None
    lag: int | None
    oldest_seconds: float | None
    dead_letters: int | None
    verdict: Verdict
    url: str | None
    dead_letters_url: str | None

    @property
    def is_idle(self) -> bool:
        """Whether it has nothing to verify, no backlog and no problem."""
        return self.verdict == NO_SENT_ROWS and self.level == "unknown" and self.lag == self.dead_letters == 0


@dataclass(frozen=True, slots=True)
class ServiceView:
    """One service.

    Attributes:
        is_local: Whether this is its dashboard.
        is_readable: Whether its dashboard has responded.
        outbox_oldest_seconds: The age of its oldest unsent row, or 0 if there is none.
        verdict: The state of the messages that its outbox has sent.
    """

    level: Level
    name: str
    url: str | None
    is_local: bool
    is_readable: bool
    processes: list[ProcessSummary] | None
    lag: int | None
    dead_letters: int | None
    outbox_oldest_seconds: float | None
    verdict: Verdict
    verified_until: datetime | None

    @property
    def versions(self) -> str:
        """The number of live processes with each version."""
        counts = Counter(process.version for process in self.processes or ())
        inexact = {process.version for process in self.processes or () if not process.name}
        return ", ".join(
            f"{count}{' or more' if version in inexact else ''} on reliamq {version}"
            for version, count in sorted(counts.items())
        )


@dataclass(frozen=True, slots=True)
class SystemView:
    """All services that this one can find. Each list starts with its worst entry."""

    losses: list[DataLoss]
    problems: list[ServiceProblem]
    services: list[ServiceView]
    groups: list[GroupFlow]

    @property
    def distinct_problems(self) -> list[ServiceProblem]:
        """The problems, with one entry for those that several services share. It has the first one's URL."""
        shared = defaultdict[str, list[ServiceProblem]](list)
        for problem in self.problems:
            shared[problem.text].append(problem)
        return [replace(same[0], service=abbreviate(each.service for each in same)) for same in shared.values()]

    @property
    def conclusion(self) -> str:
        """What to say if nothing needs an operator, or else empty."""
        if self.problems or any(loss.is_open for loss in self.losses):
            return ""

        text = f"No problem was found in {format_count(len(self.services), 'service')}."
        unsent = {flow.topic for flow in self.groups if flow.verdict == NO_SENT_ROWS}
        if unchecked := {flow.topic for flow in self.groups if flow.level == "unknown"} - unsent:
            text += f" The messages of {format_count(len(unchecked), 'topic')} were not verified."
        if unsent:
            topics = format_count(len(unsent), "topic")
            text += f" No outbox has kept a message of {topics}. Direct publishes are not checked."
        return text
