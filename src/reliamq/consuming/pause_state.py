"""Tells the members of a group in one worker whether somebody has paused the group."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import datetime

__all__ = ["PauseState", "Paused"]


@dataclass(frozen=True, slots=True)
class Paused:
    """Describes the pause of a group.

    since: when it began, in UTC and by the database's clock.
    by: who paused the group, in at most 100 characters.  Control characters are written out.
    """

    since: datetime
    by: str


class PauseState:
    """Says whether one group is paused, and wakes the tasks that wait for a change."""

    def __init__(self) -> None:
        self.is_paused, self._turned = False, asyncio.Event()

    def turn(self, *, is_paused: bool) -> None:
        """Note that the group is paused, or that it goes on."""
        self.is_paused = is_paused
        self._turned.set()
        self._turned.clear()

    async def wait_until(self, *, is_paused: bool) -> None:
        """Return as soon as the group is paused, or as soon as it is not."""
        while self.is_paused != is_paused:
            await self._turned.wait()
