"""The checkpoints as the application's database stores them. This module does not load SQLAlchemy."""

from collections.abc import Mapping
from dataclasses import dataclass

__all__ = ["DatabaseState", "GroupKey"]

GroupKey = tuple[str, str]
"""A topic and a consumer group."""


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
