"""Keeps a copy of each checkpoint in the application's database, as the ``token`` of a row in the lock table."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256

from sqlalchemy import insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.checkpoints.protocols import GroupKey
from reliamq.database import READING, lasting_faults
from reliamq.idempotency.tables import lock, placed
from reliamq.settings import TableSettings

__all__ = ["DatabaseCheckpoints"]

PREFIX = "reliamq-checkpoint/"
TIMEOUT_SECONDS = 10.0


class DatabaseCheckpoints:
    """Stores the checkpoints of one broker. Its methods raise the errors of the database, and TimeoutError."""

    def __init__(self, engine: AsyncEngine, tables: TableSettings, broker_url: str) -> None:
        self._engine = engine
        self._reading = engine.execution_options(**{READING: True})
        self._table = placed(lock, tables)
        self._broker_url = broker_url

    async def read(self, groups: Sequence[GroupKey]) -> Sequence[int]:
        names = self._row_names(groups)
        query = select(self._table.c.name, self._table.c.token).where(self._table.c.name.in_(names))

        with lasting_faults(self._engine.url):
            async with asyncio.timeout(TIMEOUT_SECONDS), self._reading.connect() as connection:
                stored = {row.name: row.token for row in await connection.execute(query)}

        return [stored.get(name, 0) for name in names]

    async def write(self, groups: Sequence[GroupKey], value: int) -> None:
        table = self._table
        names = self._row_names(groups)
        advance = update(table).where(table.c.name.in_(names), table.c.token < value).values(token=value)

        # If another worker inserts a row first, this write is rolled back, and the next one advances the row
        with lasting_faults(self._engine.url), suppress(IntegrityError):
            async with asyncio.timeout(TIMEOUT_SECONDS), self._engine.begin() as connection:
                if (await connection.execute(advance)).rowcount == len(names):
                    return

                existing = set(await connection.scalars(select(table.c.name).where(table.c.name.in_(names))))
                if missing := sorted(set(names) - existing):
                    rows = [{"name": name, "token": value, "until": 0} for name in missing]
                    await connection.execute(insert(table), rows)

    def _row_names(self, groups: Sequence[GroupKey]) -> list[str]:
        # The URL is part of the name, so that a move to another broker is not reported as data loss
        return [PREFIX + sha256(json.dumps([self._broker_url, *group]).encode()).hexdigest() for group in groups]
