"""The statements that all kinds of rows in the progress table share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy import Row, case, insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds
from reliamq.stores.history_access import HistoryTable

__all__ = ["ProgressTable"]


class ProgressTable(HistoryTable):
    """The base of the classes that each store one kind of row."""

    async def _get(self, connection: AsyncConnection, name: str) -> Row[Any] | None:
        return (await connection.execute(select(self._tables.progress).filter_by(name=name))).first()

    async def _states(self, connection: AsyncConnection, prefix: str) -> dict[str, str]:
        row = self._tables.progress.c
        query = select(row.name, row.state).where(row.name.startswith(prefix))
        return {found.name: found.state for found in await connection.execute(query)}

    async def _insert(self, connection: AsyncConnection, name: str, state: str) -> None:
        await connection.execute(insert(self._tables.progress).values(name=name, state=state, checked_at=now_seconds()))

    async def _put(self, connection: AsyncConnection, name: str, state: str) -> None:
        table = self._tables.progress
        change = update(table).filter_by(name=name).values(state=state, checked_at=now_seconds())
        if not (await connection.execute(change)).rowcount:
            await self._insert(connection, name, state)

    async def _put_many(self, connection: AsyncConnection, states: Mapping[str, str]) -> None:
        """Write several rows, with one statement if they all exist."""
        table = self._tables.progress
        change = update(table).where(table.c.name.in_(list(states)))
        change = change.values(state=case(states, value=table.c.name), checked_at=now_seconds())
        if (await connection.execute(change)).rowcount < len(states):
            for name, state in states.items():
                await self._put(connection, name, state)
