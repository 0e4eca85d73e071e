"""Pauses and resumes consumer groups, and propagates the change to workers (C16).

A pause is a row in the database, so it survives restarts. Each worker reads the rows of its groups every second.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.priority import low_priority
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.text import visible
from reliamq.runtime.waits import Reason, Waits
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, NotPermitted
from reliamq.spi.arguments import need
from reliamq.stores.contract import Databases, require_database
from reliamq.stores.paused import Paused

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.stores.lock_table.pauses import SqlPauses

__all__ = ["Paused", "Pauses", "open_pauses", "polling_pauses"]

logger = logging.getLogger("reliamq.pausing")

POLL_SECONDS = 1.0
DENIED_POLL_SECONDS = 60.0
"""A worker without permission to read the pauses polls rarely, because the database logs every denied query."""
MAX_BY_LENGTH = 100  # the column's width


@asynccontextmanager
async def open_pauses(settings: Settings) -> AsyncIterator[SqlPauses]:
    """Open the pause store, which connects on first use. Raises ConfigurationError without a database."""
    url = require_database(settings, "pausing a group")

    from reliamq.database import open_engine
    from reliamq.stores.lock_table.pauses import SqlPauses

    async with open_engine(url) as engine:
        yield SqlPauses(engine, settings.tables)


class Pauses:
    """Pauses, resumes and lists the groups of an application."""

    def __init__(self, settings: Settings, groups: Collection[str]) -> None:
        self._settings = settings
        self._groups = sorted(set(groups))

    async def pause(self, group: str, by: str) -> None:
        """See `reliamq.Reliamq.pause`."""
        operator = self._validate("pause", group, by)
        async with open_pauses(self._settings) as store:
            await store.check_environment(self._settings)
            note = "" if await store.add(group, operator) else "; it was paused already"
            logger.warning("group '%s' is paused by %s%s", group, operator, note)

    async def resume(self, group: str, by: str, check: Callable[[str, Paused | None], Awaitable[None]]) -> None:
        """See `reliamq.Reliamq.resume`. `check` gets the group and its pause, and raises if it must not resume."""
        operator = self._validate("resume", group, by)
        await check(group, (await self.read()).get(group))

        async with open_pauses(self._settings) as store:
            await store.check_environment(self._settings)
            note = "" if await store.remove(group) else "; it was not paused"
            logger.warning("group '%s' is resumed by %s%s", group, operator, note)

    async def read(self) -> Mapping[str, Paused]:
        """See `reliamq.Reliamq.paused`."""
        if self._settings.database is None:
            return {}

        async with open_pauses(self._settings) as store:
            return await store.read(self._groups)

    def _validate(self, action: str, group: str, by: str) -> str:
        """Return `by` as it is stored and logged. Raises ConfigurationError if an argument is invalid."""
        if group not in self._groups:
            raise ConfigurationError(
                f"the application has no group {group!r}; it has {', '.join(self._groups) or 'none'}"
            )

        need(isinstance(by, str) and bool(by.strip()), f"{action}: by", "the operator's name, such as 'ada'", by)
        return visible(by)[:MAX_BY_LENGTH]


@asynccontextmanager
async def polling_pauses(
    databases: Databases, waits: Mapping[str, Sequence[Waits]], on_success: Callable[[], None]
) -> AsyncIterator[None]:
    """Update the waits of each group from the database: once before the block, and every second during it.

    Args:
        databases: The worker's databases.
        waits: The waits of each group's consumers. They stay unchanged while the database cannot be read.
        on_success: Called after each successful read.
    """
    from reliamq.stores.lock_table.pauses import SqlPauses

    # Not the handlers' engine, because their transactions may hold every connection of it
    store = SqlPauses(await databases.loop_engine("pausing a group"), databases.settings.tables)
    poller = _PausePoller(store, waits, on_success)
    delay = await poller.refresh() or POLL_SECONDS

    async with background_tasks(poll(poller.refresh, POLL_SECONDS, initial_delay=delay)):
        yield


class _PausePoller:
    def __init__(self, store: SqlPauses, waits: Mapping[str, Sequence[Waits]], on_success: Callable[[], None]) -> None:
        self._store = store
        self._waits = waits
        self._on_success = on_success
        self._is_failing = False

    async def refresh(self) -> float | None:
        """Update the waits. After an error, return the seconds until the next poll."""
        try:
            with low_priority():
                paused = await self._store.read(self._waits)
        except Exception as error:  # the worker keeps running, and polls again later
            if not self._is_failing:
                logger.warning("cannot read the paused groups; keeping their current state: %s", summarize_error(error))
            self._is_failing = True
            return DENIED_POLL_SECONDS if isinstance(error, NotPermitted) else POLL_SECONDS

        if self._is_failing:
            logger.info("the paused groups can be read again")
        self._is_failing = False

        self._on_success()
        self._apply(paused)
        return None

    def _apply(self, paused: Mapping[str, Paused]) -> None:
        for group, consumers in self._waits.items():
            by = paused[group].by if group in paused else ""
            was_paused = Reason.GROUP_PAUSED in consumers[0]
            if group in paused and not was_paused:
                logger.warning("group '%s' stops consuming, because %r has paused it", group, by)
            elif group not in paused and was_paused:
                logger.warning("group '%s' resumes consuming", group)

            for waits in consumers:
                waits.update(Reason.GROUP_PAUSED, applies=group in paused, detail=by)
