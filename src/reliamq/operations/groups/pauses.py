"""Pauses the groups of a rename, so that a worker that starts too early handles no message."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.group_catalog.suspensions import BY_RENAME
from reliamq.settings import Settings
from reliamq.stores.pauses import Paused, open_pauses

__all__ = ["BY_RENAME", "hold", "read_pauses", "release"]


async def read_pauses(settings: Settings, *groups: str) -> Mapping[str, Paused]:
    """Return those of the groups that are paused, whether the application has them or not."""
    if settings.database is None:
        return {}

    async with open_pauses(settings) as store:
        return await store.read(groups)


async def hold(settings: Settings, group: str, by: str = BY_RENAME) -> None:
    """Pause a group, unless it is paused or the application has no database for pauses."""
    if settings.database is not None:
        async with open_pauses(settings) as store:
            await store.add(group, by)


async def release(settings: Settings, group: str, *, by_anyone: bool = False) -> None:
    """Resume a group if a rename has paused it."""
    paused = (await read_pauses(settings, group)).get(group)
    if paused is not None and (by_anyone or paused.by == BY_RENAME):
        async with open_pauses(settings) as store:
            await store.remove(group)
