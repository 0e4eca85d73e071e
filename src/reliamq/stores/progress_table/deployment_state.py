"""What a database remembers of its application. The field names are part of the storage format.

Times are Unix times by the clock of the recording process.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

__all__ = ["AppRecord", "DeploymentState", "GroupRecord", "TopicRecord"]


@dataclass(slots=True)
class GroupRecord:
    """A consumer group of one topic.

    Attributes:
        since: When it was first recorded.
        is_own: Whether the application declares it or has done so, unless it has since moved to another service.
        start: The `start` with which the application first declared it. Empty if that is unknown.
        has_run: Whether a worker with this database has run it.
        brokers: The identities of the brokers that had it when they were last seen.
        missing_since: When it was found to be deleted, or None.
    """

    since: float
    is_own: bool = False
    start: str = ""
    has_run: bool = False
    brokers: list[str] = field(default_factory=list)
    missing_since: float | None = None


@dataclass(slots=True)
class TopicRecord:
    """A topic that the application declares or has declared.

    Attributes:
        since: When it was first recorded.
        broker_name: The name of its broker in the setting `brokers`, or None for the default one.
        is_external: Whether an external system owns it.
        options: The fields of its `TopicSpec` that a relay without the application needs to declare it.
        brokers: The URLs of each broker that may have its messages, by identity. The newest URL is last.
        groups: Its groups by name, including those of other services.
    """

    since: float
    broker_name: str | None = None
    is_external: bool = False
    options: dict[str, Any] = field(default_factory=dict)
    brokers: dict[str, list[str]] = field(default_factory=dict)
    groups: dict[str, GroupRecord] = field(default_factory=dict)


@dataclass(slots=True)
class AppRecord:
    """The groups of the latest version of an application that has started a worker.

    Attributes:
        source: Its setting `source`, or None if that is unknown.
        groups: The names of all groups that have handlers, whether that worker ran them or not.
        sagas: The topics that each saga consumes, by group name.
    """

    source: str | None
    groups: list[str]
    sagas: dict[str, list[str]]


@dataclass(slots=True)
class DeploymentState:
    """All records of a database.

    Attributes:
        topics: The topics by name.
        apps: One for each application that uses the database, with the newest last.
    """

    topics: dict[str, TopicRecord] = field(default_factory=dict)
    apps: list[AppRecord] = field(default_factory=list)

    def find_group(self, topic: str, group: str) -> GroupRecord | None:
        record = self.topics.get(topic)
        return None if record is None else record.groups.get(group)
