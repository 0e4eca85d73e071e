"""Pauses the groups of a rename, so that a worker that starts too early handles no message."""

from __future__ import annotations

from reliamq.group_catalog.suspensions import BY_RENAME
from reliamq.settings import Settings
from reliamq.stores.pauses import Pauses, open_pauses

__all__ = ["BY_RENAME", "hold", "paused_by", "release"]


async def paused_by(settings: Settings, group: str) -> str | None:
    """Return who has paused a group, whether the application has it or not, or None if it is not paused."""
    paused = (await Pauses(settings, [group]).read()).get(group)
    return None if paused is None else paused.by


async def hold(settings: Settings, group: str, by: str = BY_RENAME) -> None:
    """Pause a group, unless it is paused or the application has no database for pauses."""
    if settings.database is not None:
        async with open_pauses(settings) as store:
            await store.add(group, by)


async def release(settings: Settings, group: str, *, by_anyone: bool = False) -> None:
    """Resume a group if a rename has paused it."""
    by = await paused_by(settings, group)
    if by is not None and (by_anyone or by == BY_RENAME):
        async with open_pauses(settings) as store:
            await store.remove(group)
