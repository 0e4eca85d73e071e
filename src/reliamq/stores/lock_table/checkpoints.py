"""Keeps the reserved and the confirmed checkpoint of each group as the `token` of two rows in the lock table."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import lru_cache, partial
from hashlib import sha256
from typing import Any, Literal

from sqlalchemy import Executable, case, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import now_seconds, permanent_errors
from reliamq.database.access import connect_for_reading, read_committed
from reliamq.database.autocommit import Autocommit
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.parts.data_loss import DatabaseLoss
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError
from reliamq.stores.lock_table.access import LockTable
from reliamq.stores.lock_table.checkpoint_state import DatabaseState, RecordedLoss
from reliamq.stores.lock_table.checkpoint_statements import raise_tokens, select_rows
from reliamq.topics.groups import GroupKey

__all__ = ["DatabaseCheckpoints"]


PREFIX = "reliamq-checkpoint/"
OUTBOX_ID = f"{PREFIX}outbox-id"
LAST_LOSS = f"{PREFIX}last-loss"
"""Its `token` is when a loss was noticed. Its `until` is how many seconds older the surviving state is, at least."""
LAST_BROKER_LOSS = f"{PREFIX}last-broker-loss"
CLOCK_MARGIN_SECONDS = 2.0
"""For the clocks of workers, which date the messages."""
TIMEOUT_SECONDS = 20.0


class DatabaseCheckpoints(LockTable):
    """Stores the checkpoints of one broker. Its methods raise database errors and TimeoutError.

    The column `until` of a reserved checkpoint holds its lead; see `DatabaseState`.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings, broker_url: str = "") -> None:
        engine = read_committed(engine)  # at a stricter level, concurrent workers would fail or deadlock
        super().__init__(engine, tables)
        self._broker_url = broker_url
        self._autocommit = Autocommit(engine) if engine.dialect.name == "postgresql" else None
        self._last_state: DatabaseState | None = None
        self._last_read_at = 0.0

    async def read(self, groups: Sequence[GroupKey]) -> DatabaseState:
        # A failed statement would close the connection, so the first read shows that the table is usable
        is_usable = self._last_state is not None
        self._last_state = None

        names = self._names(groups)
        rows = await self._execute(select_rows(self._table), {"names": names}) if self._autocommit and is_usable else ()
        if rows:
            state = self._state_of(groups, [row[:-1] for row in rows], now=rows[0][-1])
        else:
            async with self._reading() as connection:
                state = await self._read(connection, groups, locks=False)

        self._last_state = state
        self._last_read_at = time.monotonic()
        return state

    async def reserve(
        self,
        groups: Sequence[GroupKey],
        above: int,
        inspect: Callable[[DatabaseState], DatabaseLoss | None],
        expected: Mapping[GroupKey, int] | None = None,
    ) -> int:
        """Reserve the next checkpoint for the groups, and return it once the commit is durable.

        Args:
            groups: The consumer groups.
            above: The new checkpoint exceeds this value and every stored checkpoint of the groups.
            inspect: Called with the state that is about to be overwritten, even if the commit then fails. It returns
                the loss that this state shows, if any, which the same transaction then records.
            expected: For each group, a reserved checkpoint at or above which `inspect` finds no loss. If no group is
                below it, `inspect` may be skipped.
        """
        if expected is not None and (value := await self._reserve_if_intact(expected, above)):
            return value
        return await self._write(partial(self._reserve, groups, above, inspect))

    async def confirm(self, groups: Sequence[GroupKey], value: int) -> None:
        """Record that the broker has stored a checkpoint that `reserve` returned."""
        table = self._table
        names = [self._confirmed_name(group) for group in groups]
        if self._autocommit is not None:
            await self._raise_tokens(dict.fromkeys(names, 0), value, lead=0.0)
            return

        is_older = table.c.name.in_(names) & (table.c.token < value)

        async def advance(connection: AsyncConnection) -> None:
            if len(names) > 1:  # an update locks rows in any order, and would deadlock with another worker's `reserve`
                await connection.execute(select(table.c.name).where(is_older).order_by(table.c.name).with_for_update())
            await connection.execute(update(table).where(is_older).values(token=value))

        await self._write(advance)

    async def outbox_id(self) -> int:
        """Return the random number that identifies the database's outbox. The first call stores it."""

        async def read_or_insert(connection: AsyncConnection) -> int:
            stored: int | None = await connection.scalar(select(self._table.c.token).filter_by(name=OUTBOX_ID))
            if stored is None:
                stored = secrets.randbits(62)
                await self._insert(connection, {"name": OUTBOX_ID, "token": stored, "until": 0})
            return stored

        return await self._write(read_or_insert)

    async def read_outbox_id(self) -> int | None:
        """Return the result of `outbox_id` without writing, or None if it has never been called."""
        async with self._reading() as connection:
            stored: int | None = await connection.scalar(select(self._table.c.token).filter_by(name=OUTBOX_ID))
        return stored

    async def record_loss(self, loss: DatabaseLoss) -> None:
        """Record that a loss of the database was noticed now."""
        await self._write(partial(self._record_loss, loss))

    async def record_broker_loss(self) -> None:
        """Record that a loss of a broker was noticed now."""
        await self._write(partial(self._record_now, LAST_BROKER_LOSS, 0.0))

    async def noticed_losses(self) -> Mapping[Literal["database", "broker"], float]:
        """Return the Unix time at which a loss was last noticed, for each kind of server that has had one."""
        query = select(self._table).where(self._table.c.name.in_([LAST_LOSS, LAST_BROKER_LOSS]))
        async with self._reading() as connection:
            rows = (await connection.execute(query)).all()
        return {"database" if row.name == LAST_LOSS else "broker": row.token / 1000 for row in rows}

    async def read_loss(self) -> RecordedLoss | None:
        """Return the latest recorded loss, if there is one."""
        query = select(self._table, now_seconds().label("now")).where(self._table.c.name == LAST_LOSS)
        async with self._reading() as connection:
            row = (await connection.execute(query)).first()
        return None if row is None else RecordedLoss(row.token / 1000 - row.until, float(row.now) - row.token / 1000)

    def is_permanent(self, error: Exception) -> bool:
        """Return whether an error means that the table or a permission is missing."""
        return isinstance(error, ConfigurationError) or self._is_missing(error)

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[AsyncConnection]:
        reader = connect_for_reading(self._engine, autocommit=True)
        async with inactivity_timeout(TIMEOUT_SECONDS), reader as connection:
            yield connection

    async def _write[T](self, change: Callable[[AsyncConnection], Awaitable[T]]) -> T:
        async def with_idle_timeout(connection: AsyncConnection) -> T:
            await set_idle_timeout(connection)
            return await change(connection)

        with permanent_errors(self._engine.url):
            async with inactivity_timeout(TIMEOUT_SECONDS):
                return await self._transact(with_idle_timeout)

    async def _execute(self, statement: Executable, parameters: Mapping[str, Any]) -> Sequence[Any]:
        assert self._autocommit is not None  # noqa: S101  # for the type checker
        with permanent_errors(self._engine.url):
            async with inactivity_timeout(TIMEOUT_SECONDS), self._autocommit.connect() as connection:
                return await connection.execute(statement, parameters)

    async def _raise_tokens(self, minimums: Mapping[str, int], value: int, *, lead: float) -> int:
        """Raise the named rows that have at least their minimum to `value`, and return how many there were."""
        parameters = {"names": list(minimums), "minimums": list(minimums.values()), "value": value, "lead": lead}
        [(count,)] = await self._execute(raise_tokens(self._table), parameters)
        return int(count)

    async def _reserve_if_intact(self, expected: Mapping[GroupKey, int], above: int) -> int | None:
        """Reserve with one statement instead of a transaction. Return None if any row needs a closer look."""
        state = self._last_state
        if self._autocommit is None or state is None or not expected.keys() <= state.confirmed.keys():
            return None

        now = state.now + (time.monotonic() - self._last_read_at)
        value, lead = _next_checkpoint(replace(state, now=now), above)
        minimums = {self._reserved_name(group): minimum for group, minimum in expected.items()}
        return value if await self._raise_tokens(minimums, value, lead=lead) == len(minimums) else None

    async def _reserve(
        self,
        groups: Sequence[GroupKey],
        above: int,
        inspect: Callable[[DatabaseState], DatabaseLoss | None],
        connection: AsyncConnection,
    ) -> int:
        table = self._table
        state = await self._read(connection, groups, locks=True)
        if (loss := inspect(state)) is not None:
            await self._record_loss(loss, connection)

        value, lead = _next_checkpoint(state, above)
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
            await self._insert(connection, *rows)

    async def _record_loss(self, loss: DatabaseLoss, connection: AsyncConnection) -> None:
        await self._record_now(LAST_LOSS, max(0.0, loss.age_seconds - CLOCK_MARGIN_SECONDS), connection)

    async def _record_now(self, name: str, until: float, connection: AsyncConnection) -> None:
        now = float((await connection.execute(select(now_seconds()))).scalar_one())
        values = {"token": int(now * 1000), "until": until}
        if not (await connection.execute(update(self._table).filter_by(name=name).values(values))).rowcount:
            await self._insert(connection, {"name": name, **values})

    async def _read(self, connection: AsyncConnection, groups: Sequence[GroupKey], *, locks: bool) -> DatabaseState:
        table = self._table
        query = select(table.c.name, table.c.token, table.c.until).where(table.c.name.in_(self._names(groups)))
        if locks:
            query = query.order_by(table.c.name).with_for_update()
        rows = (await connection.execute(query)).all()
        now = float((await connection.execute(select(now_seconds()))).scalar_one())
        return self._state_of(groups, rows, now)

    def _state_of(self, groups: Sequence[GroupKey], rows: Sequence[Any], now: float) -> DatabaseState:
        tokens = {name: token for name, token, _ in rows}

        def by_group(name_of: Callable[[GroupKey], str]) -> dict[GroupKey, int]:
            return {group: tokens[name] for group in groups if (name := name_of(group)) in tokens}

        leads = [max(until, token / 1000 - now) for _, token, until in rows]
        return DatabaseState(
            by_group(self._reserved_name), by_group(self._confirmed_name), max(leads, default=0.0), now
        )

    def _names(self, groups: Sequence[GroupKey]) -> list[str]:
        return [*map(self._reserved_name, groups), *map(self._confirmed_name, groups)]

    def _reserved_name(self, group: GroupKey) -> str:
        # Without the URL, because workers that spell it differently write to the same broker
        return _row_name(*group)

    def _confirmed_name(self, group: GroupKey) -> str:
        # The URL is part of the name, so that a move to another broker is not reported as data loss
        return _row_name(self._broker_url, *group)


def _next_checkpoint(state: DatabaseState, above: int) -> tuple[int, float]:
    """Return the checkpoint to reserve, and its lead."""
    highest = max([above, *state.reserved.values(), *state.confirmed.values()])
    value = max(highest + 1, int(state.now * 1000)) | 1
    return value, max(state.lead, value / 1000 - state.now)


@lru_cache(maxsize=4096)
def _row_name(*parts: str) -> str:
    return PREFIX + sha256(json.dumps(parts).encode()).hexdigest()
