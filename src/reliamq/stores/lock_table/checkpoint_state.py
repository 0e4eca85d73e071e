"""The checkpoints as the application's database stores them. This module does not load SQLAlchemy."""

from collections.abc import Mapping
from dataclasses import dataclass

from reliamq.topics.groups import GroupKey

__all__ = ["DatabaseState", "RecordedLoss", "is_outbox", "outbox_group"]

OUTBOX_GROUP = "reliamq-outbox-"


def outbox_group(outbox: str) -> str:
    """Return the name that takes the place of a group in the checkpoints of an outbox."""
    return OUTBOX_GROUP + outbox


def is_outbox(group: GroupKey) -> bool:
    """Return whether a checkpoint belongs to an outbox."""
    return group[1].startswith(OUTBOX_GROUP)


@dataclass(frozen=True, slots=True)
class RecordedLoss:
    """The latest loss that a process has noticed, by the database's clock.

    Attributes:
        restored_before: The database went back to a state from before this time.
        age_seconds: How long ago that was noticed.
    """

    restored_before: float
    age_seconds: float


@dataclass(frozen=True, slots=True)
class DatabaseState:
    """The checkpoints of some groups in the application's database.

    Attributes:
        reserved: The reserved checkpoint of each group that has one.
        confirmed: The confirmed checkpoint of each group that has one.
        lead: The maximum number of seconds by which a checkpoint has been ahead of the database's clock. Since a
            checkpoint was written, the clock has never shown a time earlier than the checkpoint minus the lead.
        now: The database's clock, in Unix seconds.
    """

    reserved: Mapping[GroupKey, int]
    confirmed: Mapping[GroupKey, int]
    lead: float
    now: float
