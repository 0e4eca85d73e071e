"""What an application requires of a broker, and what an audit found there.

`Storage.declare` creates topics from a `TopicSpec`, and `Storage.audit` compares the live broker with it
(S1, S2).  A `Finding` is one difference, written for somebody who was woken at night.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from enum import IntEnum, StrEnum
from typing import Literal

from reliamq.spi.arguments import check_name, need
from reliamq.spi.foreign import Foreign

__all__ = ["Durability", "Finding", "GroupSpec", "Severity", "TopicSpec"]


class Durability(IntEnum):
    """How safely messages are stored: what a confirmed message survives (P1).  Each level includes the lower ones."""

    DEVELOPMENT = 0
    """One node has the message, perhaps only in memory.  Not for data that matters (S3)."""
    FSYNCED = 1
    """The message is on the disk of one machine.  It survives a crash of the machine, but not the loss of its disk."""
    REPLICATED = 2
    """The message is on several machines and survives the loss of any one.  The default for networked brokers."""

    @classmethod
    def named(cls, what: str, name: object) -> Durability:
        """Return the durability with this name, in upper or lower case.  A Durability is returned as it is.

        Raises ConfigurationError for anything else, such as a number.  what: the name of the parameter, for the error.
        """
        if isinstance(name, cls):
            return name
        word = name.strip().upper() if isinstance(name, str) else ""  # nobody knows what a number means in a file
        need(word in cls.__members__, what, f"one of {', '.join(one.name.lower() for one in cls)}", name)
        return cls[word]


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """Describes a group: a named subscriber that gets every message of its topic, and whose workers share them.

    start: whether a new group begins with the earliest message that the topic keeps, or after the latest (C9).
    """

    name: str
    start: Literal["earliest", "latest"] = "earliest"

    def __post_init__(self) -> None:
        check_name("group name", self.name)
        need(self.start in ("earliest", "latest"), f"group '{self.name}': start", '"earliest" or "latest"', self.start)


@dataclass(frozen=True, slots=True)
class TopicSpec:
    """Describes a topic that the application needs.

    retention: how long messages that all groups have finished are kept for new groups.  Others are always kept.
    max_message_bytes: the largest `reliamq.spi.Message.size` that is accepted (P6).
    keyed: messages have keys, so their order matters.
    foreign: how to use the topic, if another program made it (C13).  Only a `JoinsForeign` gets such topics.
    """

    name: str
    groups: tuple[GroupSpec, ...] = ()
    durability: Durability = Durability.REPLICATED
    retention: timedelta = timedelta(days=7)
    max_message_bytes: int = 1_048_576
    keyed: bool = True
    foreign: Foreign | None = None


class Severity(StrEnum):
    """How bad a finding of an audit is."""

    LOSES = "loses-messages"
    """Messages can be lost now.  The audit fails, and an application does not start (S3)."""
    RISKS = "risks-messages"
    """Messages are safe now, and can be lost after one more fault."""
    UNSEEN = "could-not-be-seen"
    """The value could not be read, so nobody knows whether messages are safe."""
    NOTE = "note"
    """Worth knowing.  No messages can be lost."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of an audit: a value on the broker that is not as it should be (S2).

    subject: the thing that was audited, such as `topic orders` or `/var/lib/orders.db`.
    setting: the name of the unsafe value.
    found, required: the live value, and the least value that is safe.
    why: how messages get lost.  fix: what to do.
    passing: the value usually becomes safe by itself, for example when a restarted server has caught up.  An
        application waits for that when it starts.
    """

    severity: Severity
    subject: str
    setting: str
    found: str
    required: str
    why: str
    fix: str
    promise: str = field(default="S2")
    passing: bool = field(default=False)

    def __str__(self) -> str:
        return f"{self.subject}: {self.setting} is {self.found}, required {self.required}. {self.why} {self.fix}"
