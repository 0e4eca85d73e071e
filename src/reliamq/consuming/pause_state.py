"""Tells the consumers of a group in one worker whether the group is paused."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import datetime

__all__ = ["PauseState", "Paused"]


@dataclass(frozen=True, slots=True)
class Paused:
    """Describes the pause of a group.

    Attributes:
        since: When the pause began, in UTC on the database's clock.
        by: Who paused the group, in at most 100 characters. Control characters are escaped.
    """

    since: datetime
    by: str


class PauseState:
    """Whether one group is paused. Wakes the tasks that wait for a change."""

    def __init__(self) -> None:
        self.is_paused = False
        self.paused_by: str | None = None
        self._changed = asyncio.Event()

    def update(self, *, is_paused: bool) -> None:
        """Record that the group is paused or resumed."""
        self.is_paused = is_paused
        self._changed.set()
        self._changed.clear()

    async def wait_until(self, *, is_paused: bool) -> None:
        """Wait until the group is in the given state."""
        while self.is_paused != is_paused:
            await self._changed.wait()
