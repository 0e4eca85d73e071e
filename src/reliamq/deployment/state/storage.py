"""Stores the deployment state as rows of `reliamq_history_progress`. Importing this module loads SQLAlchemy.

An application with tenants has that table only next to each outbox. Its first tenants by name each keep a copy, and the
copy with the highest revision is the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from sqlalchemy import Row, Table, delete, insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, now_seconds, permanent_errors
from reliamq.database.restores import require_restored
from reliamq.database.sqlite import missing_file
from reliamq.deployment.state.records import (
    ROW_PREFIX,
    SAGA_PREFIX,
    AppRecord,
    DeploymentState,
    GroupRecord,
    TopicRecord,
)
from reliamq.idempotency.versions import is_conflict, retry_if
from reliamq.outbox.transaction_settings import set_idle_timeout
from reliamq.runtime.tasks import gather_results
from reliamq.stores import Databases
from reliamq.stores.history_tables import (
    DISCOVERED_SECONDS,
    REFRESH_SECONDS,
    RETIREMENT,
    WHOLE_GROUP,
    Evidence,
    history_tables,
    is_unusable,
)
from reliamq.topics.groups import GroupKey

__all__ = ["DeploymentStore"]

T = TypeVar("T")

REVISION_ROW = f"{ROW_PREFIX}revision"
"""Every write locks and increments it."""
COPIES = 3
TENANT_TIMEOUT_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class _Copy:
    """The rows in one database. With revision 0, they are derived from `reliamq_history_group`, and not stored yet."""

    engine: AsyncEngine
    revision: int
    rows: Mapping[str, str]


class DeploymentStore:
    """Reads and changes the deployment state. Raises database errors, unless a table or a permission is missing."""

    def __init__(self, databases: Databases) -> None:
        self._databases = databases
        self._tables = history_tables(databases.settings.tables)

    async def read(self) -> DeploymentState:
        """Return the deployment state, which is empty if the tables are unusable."""
        copies = await self._read_copies()
        return DeploymentState.from_rows(copies[0].rows) if copies else DeploymentState()

    async def update(self, change: Callable[[DeploymentState], object]) -> DeploymentState:
        """Apply a change atomically, and return the result. `change` may be called repeatedly, on fresh objects."""
        copies = await self._read_copies()
        if not copies:
            return DeploymentState()

        current, *others = copies
        state = DeploymentState.from_rows(current.rows)
        change(state)

        try:
            if state.to_rows() != current.rows or (current.rows and not current.revision):
                current = await self._write(current.engine, partial(self._apply, current, change))
        except Exception as error:
            if not is_unusable(error):
                raise
            return state

        outdated = [copy for copy in others if copy.revision < current.revision]
        await self._gather([self._write(copy.engine, partial(self._mirror, current)) for copy in outdated])
        return DeploymentState.from_rows(current.rows)

    async def retire(self, groups: Collection[GroupKey]) -> None:
        """Tell reconciliation, in the database of every tenant, that these groups were deleted on purpose."""

        async def retire_in(engine: AsyncEngine) -> None:
            try:
                await self._write(engine, partial(self._replace_group_rows, groups))
            except Exception as error:
                if not is_unusable(error):
                    raise

        for result in (await self._databases.for_each(retire_in)).values():
            if result is not None:
                raise result

    # --- reading ---------------------------------------------------------------------------------------------------

    async def _read_copies(self) -> list[_Copy]:
        """Return the usable copies, with the current one first."""
        tenants = sorted(await self._databases.tenant_names(), key=str)[:COPIES]
        await self._databases.start_refreshing()  # otherwise each engine would list the tenants again

        results = await self._gather([self._read_copy(tenant) for tenant in tenants])
        copies = [result for result in results if isinstance(result, _Copy)]
        errors = [result for result in results if isinstance(result, BaseException) and not is_unusable(result)]
        if errors and not copies:
            raise errors[0]
        return sorted(copies, key=lambda copy: -copy.revision)

    async def _gather(self, operations: Sequence[Awaitable[T]]) -> Sequence[T | BaseException]:
        seconds = TENANT_TIMEOUT_SECONDS if self._databases.has_tenants else None  # one tenant must not delay the rest

        async def run(operation: Awaitable[T]) -> T:
            async with asyncio.timeout(seconds):
                return await operation

        return await gather_results(map(run, operations))

    async def _read_copy(self, tenant: str | None) -> _Copy:
        engine = await self._databases.engine(tenant)
        if missing_file(engine):  # a connection would create it
            return _Copy(engine, 0, {})

        with permanent_errors(engine.url):
            async with engine.execution_options(**{READING: True}).connect() as connection:
                rows = await self._read_rows(connection)
                if revision := int(rows.pop(REVISION_ROW, 0)):
                    return _Copy(engine, revision, rows)

                table = self._tables.group
                groups = (await connection.execute(select(table).filter_by(message_type=WHOLE_GROUP))).all()
                return _Copy(engine, 0, _derive_state(groups).to_rows())

    async def _read_rows(self, connection: AsyncConnection) -> dict[str, str]:
        row = self._tables.progress.c
        query = select(row.name, row.state).where(row.name.startswith(ROW_PREFIX))
        return {found.name: found.state for found in await connection.execute(query)}

    # --- writing ---------------------------------------------------------------------------------------------------

    async def _write(self, engine: AsyncEngine, work: Callable[[AsyncConnection], Awaitable[T]]) -> T:
        if engine.dialect.name != "sqlite":  # a read must see what the previous holder of the lock has committed
            engine = engine.execution_options(isolation_level="READ COMMITTED")

        async def attempt() -> T:
            async with engine.begin() as connection:
                await set_idle_timeout(connection)
                result = await work(connection)
                await connection.run_sync(require_restored, self._tables.progress, self._tables.group)
                return result

        with permanent_errors(engine.url):
            return await retry_if(lambda error: isinstance(error, IntegrityError) or is_conflict(error), attempt)

    async def _lock_rows(self, connection: AsyncConnection) -> dict[str, str]:
        table = self._tables.progress
        if await connection.scalar(select(table.c.name).filter_by(name=REVISION_ROW).with_for_update()) is None:
            await connection.execute(insert(table).values(name=REVISION_ROW, state="0", checked_at=now_seconds()))
        return await self._read_rows(connection)

    async def _apply(
        self, earlier: _Copy, change: Callable[[DeploymentState], object], connection: AsyncConnection
    ) -> _Copy:
        stored = await self._lock_rows(connection)
        revision = int(stored[REVISION_ROW])

        state = DeploymentState.from_rows(stored if revision else earlier.rows)
        change(state)

        result = _Copy(earlier.engine, revision + 1, state.to_rows())
        await _store_differences(connection, self._tables.progress, stored, result)
        return result

    async def _mirror(self, current: _Copy, connection: AsyncConnection) -> None:
        stored = await self._lock_rows(connection)
        if int(stored[REVISION_ROW]) < current.revision:
            await _store_differences(connection, self._tables.progress, stored, current)

    async def _replace_group_rows(self, groups: Collection[GroupKey], connection: AsyncConnection) -> None:
        table = self._tables.group
        for topic, group in sorted(groups):
            await connection.execute(delete(table).filter_by(topic=topic, group_name=group))
            await connection.execute(
                insert(table).values(
                    topic=topic,
                    group_name=group,
                    message_type=RETIREMENT,
                    evidence=Evidence.NONE.value,
                    evidence_seconds=0.0,
                    history_seconds=0.0,
                    first_seen_at=now_seconds(),
                    last_seen_at=now_seconds(),
                )
            )


async def _store_differences(connection: AsyncConnection, table: Table, stored: Mapping[str, str], copy: _Copy) -> None:
    for name, state in {**copy.rows, REVISION_ROW: str(copy.revision)}.items():
        if name not in stored:
            await connection.execute(insert(table).values(name=name, state=state, checked_at=now_seconds()))
        elif stored[name] != state:
            await connection.execute(update(table).filter_by(name=name).values(state=state, checked_at=now_seconds()))


def _derive_state(groups: Sequence[Row[Any]]) -> DeploymentState:
    """Return what the group rows of an earlier version of reliamq show. They name no broker."""
    state = DeploymentState()
    for row in groups:
        has_run = row.evidence != Evidence.ELSEWHERE
        is_own = has_run or row.evidence_seconds != DISCOVERED_SECONDS
        topic = state.topics.setdefault(row.topic, TopicRecord(row.first_seen_at))
        topic.groups[row.group_name] = GroupRecord(row.first_seen_at, is_own, has_run=has_run)

    handled = [row for row in groups if row.evidence != Evidence.ELSEWHERE]
    latest = max((row.last_seen_at for row in handled), default=0.0)
    if recent := [row for row in handled if row.last_seen_at >= latest - REFRESH_SECONDS]:
        names = sorted({row.group_name for row in recent})
        sagas = {
            name: sorted(row.topic for row in recent if row.group_name == name)
            for name in names
            if name.startswith(SAGA_PREFIX)
        }
        state.apps.append(AppRecord(None, names, sagas))

    return state
