"""Pauses and resumes groups, and lets workers hear of it (C16).

A pause is a row in the database, so it lasts through restarts.  Each worker reads the rows of its groups every second.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.consuming.pause_state import Paused, PauseState
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.text import visible
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, NotPermitted
from reliamq.spi.arguments import need
from reliamq.stores.leases import database_of

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.stores.pause_rows import SqlPauses

__all__ = ["Paused", "Pauses", "hearing_pauses", "open_pauses"]

logger = logging.getLogger("reliamq.pausing")
LOOK_SECONDS = 1.0
DENIED_SECONDS = 60.0
"""A worker that may not read the pauses asks rarely, because each refusal is a line in the database's log."""
MAX_BY_CHARACTERS = 100  # the column's width


@asynccontextmanager
async def open_pauses(settings: Settings) -> AsyncIterator[SqlPauses]:
    """Open the store of pauses, which does not connect yet.  Raises ConfigurationError without a database."""
    url = database_of(settings, "pausing a group")
    from reliamq.database import open_engine
    from reliamq.stores.pause_rows import SqlPauses

    # An engine of its own, because the transactions of handlers may have all connections of theirs
    async with open_engine(url) as engine:
        yield SqlPauses(engine, settings.tables)


class Pauses:
    """Changes and reads the pauses of an application.  groups: the names of its groups."""

    def __init__(self, settings: Settings, groups: Collection[str]) -> None:
        self._settings, self._groups = settings, sorted(set(groups))

    async def pause(self, group: str, by: str) -> None:
        """See `reliamq.Reliamq.pause`."""
        who = self._checked("pause", group, by)
        async with open_pauses(self._settings) as store:
            is_new = await store.add(group, who)
            logger.warning("group '%s' is paused by %s%s", group, who, "" if is_new else "; it was paused already")

    async def resume(self, group: str, by: str) -> None:
        """See `reliamq.Reliamq.resume`."""
        who = self._checked("resume", group, by)
        async with open_pauses(self._settings) as store:
            was_paused = await store.remove(group)
            logger.warning("group '%s' is resumed by %s%s", group, who, "" if was_paused else "; it was not paused")

    async def read(self) -> Mapping[str, Paused]:
        """See `reliamq.Reliamq.paused`."""
        if self._settings.database is None:
            return {}
        async with open_pauses(self._settings) as store:
            return await store.read(self._groups)

    def _checked(self, action: str, group: str, by: str) -> str:
        """Return `by` as it is stored and logged.  Raises ConfigurationError if an argument is wrong."""
        if group not in self._groups:
            raise ConfigurationError(
                f"the application has no group {group!r}; it has {', '.join(self._groups) or 'none'}"
            )
        need(isinstance(by, str) and bool(by.strip()), f"{action}: by", "the name of who does it, such as 'ada'", by)
        return visible(by)[:MAX_BY_CHARACTERS]


@asynccontextmanager
async def hearing_pauses(
    settings: Settings, switches: Mapping[str, PauseState], note_answer: Callable[[], None]
) -> AsyncIterator[None]:
    """Turn the switch of each group as the database says: before the block begins, and every second in it.

    Args:
        settings: They name the database.
        switches: The switch of each group.
        note_answer: Called after each successful read.
    """
    async with open_pauses(settings) as store:
        listener = _Listener(store, switches, note_answer)
        async with background_tasks(listener.keep_looking(await listener.look())):
            yield


class _Listener:
    """Reads the pauses for one worker.  While it cannot, the switches stay as they are."""

    def __init__(self, store: SqlPauses, switches: Mapping[str, PauseState], note_answer: Callable[[], None]) -> None:
        self._store, self._switches, self._is_deaf = store, switches, False
        self._note_answer = note_answer

    async def keep_looking(self, seconds: float) -> None:
        """Look after `seconds`, and then again and again, until cancelled."""
        while True:
            await asyncio.sleep(seconds)
            seconds = await self.look()

    async def look(self) -> float:
        """Turn the switches as the database says, and return the seconds until the next look."""
        try:
            paused = await self._store.read(self._switches)
        except Exception as error:  # whatever it is, the worker must go on, and hear of pauses again later
            if not self._is_deaf:
                logger.warning(
                    "this worker hears of no pause or resume until it can read them: %s", summarize_error(error)
                )
            self._is_deaf = True
            return DENIED_SECONDS if isinstance(error, NotPermitted) else LOOK_SECONDS
        if self._is_deaf:
            logger.info("this worker can read the pauses again")
        self._is_deaf = False
        self._note_answer()
        self._turn(paused)
        return LOOK_SECONDS

    def _turn(self, paused: Mapping[str, Paused]) -> None:
        for group, switch in self._switches.items():
            if group in paused and not switch.is_paused:
                logger.warning("group '%s' takes no more messages, because %r has paused it", group, paused[group].by)
                switch.turn(is_paused=True)
            elif group not in paused and switch.is_paused:
                logger.warning("group '%s' goes on after its pause", group)
                switch.turn(is_paused=False)
