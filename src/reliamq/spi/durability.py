"""What an application requires of a broker, and the findings of an audit.

`Storage.declare` creates topics from a `TopicSpec`, and `Storage.audit` compares the live broker with it (S1, S2). A
`Finding` describes one difference, in terms that an on-call operator can act on.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from enum import IntEnum
from typing import Literal

from reliamq.spi._external import Foreign
from reliamq.spi._findings import Finding, Severity
from reliamq.spi.arguments import check_name, need

__all__ = ["Durability", "Finding", "GroupSpec", "Severity", "TopicSpec"]


class Durability(IntEnum):
    """The failures that a confirmed message survives (P1). Each level includes the lower ones."""

    DEVELOPMENT = 0
    """One node has the message, possibly only in memory. Not for production data (S3)."""
    FSYNCED = 1
    """The message is on the disk of one machine. It survives a crash of the machine, but not the loss of its disk."""
    REPLICATED = 2
    """The message is on several machines and survives the loss of any one. The default for networked brokers."""

    @classmethod
    def named(cls, what: str, name: object) -> Durability:
        """Parse the name of a durability level.

        Args:
            what: The name of the parameter, for the error message.
            name: The name of a level, in any case, or a `Durability`, which is returned unchanged.

        Raises:
            ConfigurationError: `name` is anything else, such as a number.
        """
        if isinstance(name, cls):
            return name

        word = name.strip().upper() if isinstance(name, str) else ""  # a number would be obscure in a settings file
        need(word in cls.__members__, what, f"one of {', '.join(level.name.lower() for level in cls)}", name)
        return cls[word]


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """A consumer group. It receives every message of its topic, and its workers divide the messages among them.

    Attributes:
        name: The name of the group.
        start: Whether a new group starts at the earliest retained message, or after the latest (C9).
    """

    name: str
    start: Literal["earliest", "latest"] = "earliest"

    def __post_init__(self) -> None:
        check_name("group name", self.name)
        need(self.start in ("earliest", "latest"), f"group '{self.name}': start", '"earliest" or "latest"', self.start)


@dataclass(frozen=True, slots=True)
class TopicSpec:
    """A topic that the application needs.

    Attributes:
        name: The name of the topic.
        groups: Its consumer groups.
        durability: The required durability.
        retention: How long messages that all groups have acknowledged are retained for new groups. Unacknowledged
            messages never expire.
        max_message_bytes: The maximum `reliamq.spi.Message.size` (P6).
        keyed: Whether messages have keys, so that their order matters.
        foreign: How to use the topic if it is external (C13). Only a `JoinsForeign` backend is given such topics.
        partitions: The number of partitions of a new topic, or None for the backend's setting. A broker without
            partitions ignores it.
    """

    name: str
    groups: tuple[GroupSpec, ...] = ()
    durability: Durability = Durability.REPLICATED
    retention: timedelta = timedelta(days=7)
    max_message_bytes: int = 1_048_576
    keyed: bool = True
    foreign: Foreign | None = None
    partitions: int | None = None
