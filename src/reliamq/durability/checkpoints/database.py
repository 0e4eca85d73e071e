"""Keeps the reserved and the confirmed checkpoint of each group as the `token` of two rows in the lock table."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import sha256

from sqlalchemy import case, insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, lacks_table, now_seconds, permanent_errors
from reliamq.durability.checkpoints.state import DatabaseState, GroupKey
from reliamq.idempotency.tables import lock, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.outbox.transaction_settings import set_idle_timeout
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError

__all__ = ["DatabaseCheckpoints"]

PREFIX = "reliamq-checkpoint/"
TIMEOUT_SECONDS = 10.0


class DatabaseCheckpoints:
    """Stores the checkpoints of one broker. Its methods raise database errors and TimeoutError.

    The column `until` of a reserved checkpoint holds its lead; see `DatabaseState`.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings, broker_url: str) -> None:
        if engine.dialect.name != "sqlite":  # at a stricter level, concurrent workers would fail or deadlock
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._engine = engine
        self._reading = engine.execution_options(**{READING: True})
        self._table = placed(lock, tables)
        self._broker_url = broker_url

    async def read(self, groups: Sequence[GroupKey]) -> DatabaseState:
        with permanent_errors(self._engine.url):
            async with asyncio.timeout(TIMEOUT_SECONDS), self._reading.connect() as connection:
                return await self._read(connection, groups, locks=False)

    async def reserve(self, groups: Sequence[GroupKey], above: int, inspect: Callable[[DatabaseState], None]) -> int:
        """Reserve the next checkpoint for the groups, and return it once the commit is durable.

        Args:
            groups: The consumer groups.
            above: The new checkpoint exceeds this value and every stored checkpoint of the groups.
            inspect: Called with the state that is about to be overwritten, even if the commit then fails.
        """
        attempt = partial(self._reserve, groups, above, inspect)

        with permanent_errors(self._engine.url):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                try:
                    return await retry_on_conflict(attempt)
                except IntegrityError:  # another worker has just inserted the first rows
                    return await retry_on_conflict(attempt)

    async def confirm(self, groups: Sequence[GroupKey], value: int) -> None:
        """Record that the broker has stored a checkpoint that `reserve` returned."""
        table = self._table
        names = [self._confirmed_name(group) for group in groups]
        advance = update(table).where(table.c.name.in_(names), table.c.token < value).values(token=value)

        async def attempt() -> None:
            async with self._engine.begin() as connection:
                await set_idle_timeout(connection)
                await connection.execute(advance)

        with permanent_errors(self._engine.url):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await retry_on_conflict(attempt)

    def is_permanent(self, error: Exception) -> bool:
        """Return whether an error means that the table or a permission is missing."""
        return isinstance(error, ConfigurationError) or lacks_table(error, self._table.name)

    async def _reserve(self, groups: Sequence[GroupKey], above: int, inspect: Callable[[DatabaseState], None]) -> int:
        table = self._table

        async with self._engine.begin() as connection:
            await set_idle_timeout(connection)
            state = await self._read(connection, groups, locks=True)
            inspect(state)

            highest = max([above, *state.reserved.values(), *state.confirmed.values()])
            value = max(highest + 1, int(state.now * 1000)) | 1
            lead = max(state.lead, value / 1000 - state.now)

            await self._insert_missing(connection, groups, state)

            # A row that was missing when the others were locked may have a higher value by now
            token = case((table.c.token < value, value), else_=table.c.token)
            names = [self._reserved_name(group) for group in groups]
            await connection.execute(update(table).where(table.c.name.in_(names)).values(token=token, until=lead))

        return value

    async def _insert_missing(
        self, connection: AsyncConnection, groups: Sequence[GroupKey], state: DatabaseState
    ) -> None:
        names = [self._reserved_name(group) for group in groups if group not in state.reserved]
        names += [self._confirmed_name(group) for group in groups if group not in state.confirmed]
        if names:
            rows = [{"name": name, "token": 0, "until": 0} for name in sorted(names)]
            await connection.execute(insert(self._table), rows)

    async def _read(self, connection: AsyncConnection, groups: Sequence[GroupKey], *, locks: bool) -> DatabaseState:
        table = self._table
        reserved = {self._reserved_name(group): group for group in groups}
        confirmed = {self._confirmed_name(group): group for group in groups}

        query = select(table.c.name, table.c.token, table.c.until).where(table.c.name.in_([*reserved, *confirmed]))
        if locks:
            query = query.order_by(table.c.name).with_for_update()
        rows = (await connection.execute(query)).all()
        now = float((await connection.execute(select(now_seconds()))).scalar_one())

        def tokens(names: Mapping[str, GroupKey]) -> dict[GroupKey, int]:
            return {names[row.name]: row.token for row in rows if row.name in names}

        leads = [max(row.until, row.token / 1000 - now) for row in rows]
        return DatabaseState(tokens(reserved), tokens(confirmed), max(leads, default=0.0), now)

    def _reserved_name(self, group: GroupKey) -> str:
        # Without the URL, because workers that spell it differently write to the same broker
        return _row_name(*group)

    def _confirmed_name(self, group: GroupKey) -> str:
        # The URL is part of the name, so that a move to another broker is not reported as data loss
        return _row_name(self._broker_url, *group)


def _row_name(*parts: str) -> str:
    return PREFIX + sha256(json.dumps(parts).encode()).hexdigest()
