"""Stores the deployment state. Each topic has its own row, because MySQL limits a row to 64 KB."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass

from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.runtime.stored_json import decode_record
from reliamq.stores.progress_table.access import ProgressTable
from reliamq.stores.progress_table.deployment_state import AppRecord, DeploymentState, TopicRecord

__all__ = ["DeploymentRows", "Revision"]

ROW_PREFIX = "deployment/"
TOPIC_ROW_PREFIX = f"{ROW_PREFIX}topic/"
APPS_ROW = f"{ROW_PREFIX}lineups"
REVISION_ROW = f"{ROW_PREFIX}revision"


@dataclass(frozen=True, slots=True)
class Revision:
    """The state after a number of writes. With the number 0, nothing is stored yet."""

    number: int
    state: DeploymentState


class DeploymentRows(ProgressTable):
    """The deployment state in one database."""

    async def read(self) -> Revision:
        async with self._reading() as connection:
            return _decode(await self._states(connection, ROW_PREFIX))

    async def update(self, change: Callable[[DeploymentState], object], initial: DeploymentState) -> Revision:
        """Apply a change atomically to the stored state, or else to `initial`. `change` may be called repeatedly."""

        async def apply(connection: AsyncConnection) -> Revision:
            rows = await self._lock(connection)
            stored = _decode(rows)
            result = Revision(stored.number + 1, stored.state if stored.number else deepcopy(initial))
            change(result.state)
            await self._store_differences(connection, rows, result)
            return result

        return await self._write(apply)

    async def mirror(self, revision: Revision) -> None:
        """Store the revision of another database, if it is newer."""

        async def apply(connection: AsyncConnection) -> None:
            rows = await self._lock(connection)
            if int(rows[REVISION_ROW]) < revision.number:
                await self._store_differences(connection, rows, revision)

        await self._write(apply)

    async def _lock(self, connection: AsyncConnection) -> Mapping[str, str]:
        table = self._tables.progress
        if await connection.scalar(select(table.c.name).filter_by(name=REVISION_ROW).with_for_update()) is None:
            await self._insert(connection, REVISION_ROW, "0")
        return await self._states(connection, ROW_PREFIX)

    async def _store_differences(self, connection: AsyncConnection, rows: Mapping[str, str], new: Revision) -> None:
        for name, state in _encode(new).items():
            if rows.get(name) != state:
                await self._put(connection, name, state)


def _encode(revision: Revision) -> Mapping[str, str]:
    state = revision.state
    rows = {TOPIC_ROW_PREFIX + name: _dump(asdict(topic)) for name, topic in state.topics.items()}
    if state.apps:
        rows[APPS_ROW] = _dump([asdict(app_record) for app_record in state.apps])
    return {**rows, REVISION_ROW: str(revision.number)}


def _decode(rows: Mapping[str, str]) -> Revision:
    """Parse the rows. Unknown rows and fields are ignored."""
    state = DeploymentState(apps=[decode_record(AppRecord, stored) for stored in json.loads(rows.get(APPS_ROW, "[]"))])

    for name, text in rows.items():
        if name.startswith(TOPIC_ROW_PREFIX):
            state.topics[name.removeprefix(TOPIC_ROW_PREFIX)] = decode_record(TopicRecord, text)

    return Revision(int(rows.get(REVISION_ROW, 0)), state)


def _dump(value: object) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True)
