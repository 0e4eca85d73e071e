"""The record of a paused consumer group."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

__all__ = ["Paused"]


@dataclass(frozen=True, slots=True)
class Paused:
    """Describes the pause of a group.

    Attributes:
        since: When the pause began, in UTC on the database's clock.
        by: Who paused the group, in at most 100 characters. Control characters are escaped.
    """

    since: datetime
    by: str
