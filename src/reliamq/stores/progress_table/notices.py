"""Stores, for other services too, why the follow-up messages of an application may repeat after a restore.

Each notice is inserted once and never changed, so its time says since when the risk exists.
"""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.stores.group_table.store import read_groups
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.history_tables import UnixTime
from reliamq.stores.progress_table.access import ProgressTable
from reliamq.topics.derived_ids import RepeatRisk

__all__ = ["Notice", "NoticeRows", "RepeatRisks", "read_repeat_risks"]

NOTICE_PREFIX = "notice/"
REPEATS = "repeats/"
DERIVES_IDS = f"{NOTICE_PREFIX}{REPEATS}derives-ids"
"""Says that the application derives ids at all. The state of each other notice has a `group` and a `risk`."""
UPGRADED = '{"upgraded": true}'
"""The state of `DERIVES_IDS` if an older version has handled messages before."""
MAX_NOTICES = 1000


class Notice(NamedTuple):
    """A row of `reliamq_history_progress` that is meant for other services too. `name` starts with `notice/`."""

    name: str
    state: str
    checked_at: UnixTime


@dataclass(slots=True)
class RepeatRisks:
    """The notices of one service.

    Attributes:
        random_ids_until: When it began to derive ids: -inf if it always has, and inf if it is not known to.
        risks: Each group with a risk, or None for a notice that this version does not understand.
    """

    random_ids_until: float = math.inf
    risks: list[tuple[str, RepeatRisk] | None] = field(default_factory=list)


class NoticeRows(ProgressTable):
    """The notices in one database."""

    async def read(self, prefix: str) -> Sequence[Notice] | None:
        """Return the newest notices with this prefix, or None without the table or a permission."""
        row = self._tables.progress.c
        start = NOTICE_PREFIX + prefix
        has_prefix = func.substr(row.name, 1, len(start)) == start  # LIKE ignores case on SQLite; the table is small
        query = select(row.name, row.state, row.checked_at).where(has_prefix).order_by(row.checked_at.desc(), row.name)

        with unless_unusable():
            async with self._reading(self._tables.progress) as connection:
                return [Notice._make(found) for found in await connection.execute(query.limit(MAX_NOTICES))]
        return None

    async def record(self, risks: Collection[tuple[str, RepeatRisk]]) -> None:
        """Record that the application derives ids, and the risks of its groups. Call it before those are recorded.

        Without the table or a permission, this does nothing, and each repair warns instead.
        """
        notices = {DERIVES_IDS: "{}"}
        for group, risk in risks:
            state = json.dumps({"group": group, "risk": risk})
            notices[NOTICE_PREFIX + REPEATS + blake2b(state.encode(), digest_size=16).hexdigest()] = state

        with unless_unusable():
            async with self._reading() as connection:
                missing = await self._find_missing(connection, notices)
                if DERIVES_IDS in missing:
                    groups = (await connection.run_sync(read_groups, self._settings)).by_key.values()
                    if any(group.handlers or group.former_windows or group.retired_at > -math.inf for group in groups):
                        notices[DERIVES_IDS] = UPGRADED

            if missing:
                await self._write(partial(self._insert_missing, notices))

    async def _find_missing(self, connection: AsyncConnection, notices: Mapping[str, str]) -> Sequence[str]:
        return sorted(notices.keys() - await self._states(connection, NOTICE_PREFIX))

    async def _insert_missing(self, notices: Mapping[str, str], connection: AsyncConnection) -> None:
        for name in await self._find_missing(connection, notices):
            await self._insert(connection, name, notices[name])


async def read_repeat_risks(read: Callable[[str], Awaitable[Sequence[Notice]]]) -> RepeatRisks:
    """Return the risks of a service. `read` calls its `NoticeRows.read`, directly or through its dashboard."""
    found = RepeatRisks()
    for notice in await read(REPEATS):
        if notice.name == DERIVES_IDS:
            found.random_ids_until = notice.checked_at if notice.state == UPGRADED else -math.inf
        else:
            found.risks.append(_decode_risk(notice.state))
    return found


def _decode_risk(state: str) -> tuple[str, RepeatRisk] | None:
    try:
        fields = json.loads(state)
        return str(fields["group"]), RepeatRisk(fields["risk"])
    except ValueError, LookupError, TypeError:
        return None
