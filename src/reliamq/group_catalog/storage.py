"""Keeps the deployment state and the recorded groups in step. Importing this module loads SQLAlchemy.

An application with tenants has the tables only next to each outbox. Its first tenants by name each keep a copy, and the
copy with the highest revision is the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from copy import deepcopy
from dataclasses import dataclass

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.sqlite.configuration import missing_file
from reliamq.runtime.tasks import gather_results
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.stores.group_table.rows import REFRESH_SECONDS, RecordedGroups
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.history_tables import is_unusable
from reliamq.stores.progress_table.deployment import DeploymentRows, Revision
from reliamq.stores.progress_table.deployment_state import (
    AppRecord,
    DeploymentState,
    GroupRecord,
    TopicRecord,
)
from reliamq.topics.groups import SAGA_PREFIX, GroupKey

__all__ = ["DeploymentStore", "read_revision"]


COPIES = 3
TENANT_TIMEOUT_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class _Copy:
    """The state in one database. Revision 0 is derived from its recorded groups."""

    rows: DeploymentRows
    revision: Revision


class DeploymentStore:
    """Reads and changes the deployment state. Raises database errors, unless a table or a permission is missing."""

    def __init__(self, databases: Databases) -> None:
        self._databases = databases
        self._tables = databases.settings.tables

    async def read(self) -> DeploymentState:
        """Return the deployment state, which is empty if the tables are unusable."""
        copies = await self._read_copies()
        return copies[0].revision.state if copies else DeploymentState()

    async def read_groups(self) -> RecordedGroups:
        """Return the recorded groups of the first usable database, or none if the table is unusable."""

        async def read(tenant: str | None) -> RecordedGroups:
            engine = await self._databases.engine(tenant)
            return RecordedGroups() if missing_file(engine) else await GroupTable(engine, self._tables).read()

        return next(iter(await self.read_each(read)), RecordedGroups())

    async def update(self, change: Callable[[DeploymentState], object]) -> DeploymentState:
        """Apply a change atomically, and return the result. `change` may be called repeatedly, on fresh objects."""
        copies = await self._read_copies()
        if not copies:
            return DeploymentState()

        current, *others = copies
        revision = current.revision
        state = deepcopy(revision.state)
        change(state)

        try:
            if state != revision.state or (state.topics and not revision.number):
                revision = await current.rows.update(change, revision.state)
        except Exception as error:
            if not is_unusable(error):
                raise
            return state

        await self._gather([copy.rows.mirror(revision) for copy in others if copy.revision.number < revision.number])
        return revision.state

    async def retire(self, groups: Collection[GroupKey]) -> None:
        """Tell reconciliation, in the database of every tenant, that these groups were deleted on purpose."""
        results = await self._databases.for_each(lambda engine: GroupTable(engine, self._tables).retire(groups))
        for result in results.values():
            if result is not None:
                raise result

    async def _read_copies(self) -> list[_Copy]:
        """Return the usable copies, with the current one first."""
        return sorted(await self.read_each(self._read_copy), key=lambda copy: -copy.revision.number)

    async def read_each[T](self, read: Callable[[str | None], Awaitable[T]]) -> Sequence[T]:
        """Call `read` for each tenant that keeps a copy. An error is raised only if none has succeeded."""
        tenants = sorted(await self._databases.tenant_names(), key=str)[:COPIES]
        await self._databases.start_refreshing()  # otherwise each engine would list the tenants again

        results = await self._gather([read(tenant) for tenant in tenants])
        copies = [result for result in results if not isinstance(result, BaseException)]
        errors = [result for result in results if isinstance(result, BaseException) and not is_unusable(result)]
        if errors and not copies:
            raise errors[0]
        return copies

    async def _gather[T](self, operations: Sequence[Awaitable[T]]) -> Sequence[T | BaseException]:
        seconds = TENANT_TIMEOUT_SECONDS if self._databases.has_tenants else None  # one tenant must not delay the rest

        async def run(operation: Awaitable[T]) -> T:
            async with asyncio.timeout(seconds):
                return await operation

        return await gather_results(map(run, operations))

    async def _read_copy(self, tenant: str | None) -> _Copy:
        engine = await self._databases.engine(tenant)
        rows = DeploymentRows(engine, self._tables)
        if missing_file(engine):  # a connection would create it
            return _Copy(rows, Revision(0, DeploymentState()))

        return _Copy(rows, await read_revision(engine, self._tables))


async def read_revision(engine: AsyncEngine, tables: TableSettings) -> Revision:
    """Return the deployment state in one set of tables. Raises NotPermitted and the database's errors."""
    revision = await DeploymentRows(engine, tables).read()
    return revision if revision.number else Revision(0, _derive_state(await GroupTable(engine, tables).read()))


def _derive_state(groups: RecordedGroups) -> DeploymentState:
    """Return what an earlier version of reliamq has recorded about its groups. That names no broker."""
    state = DeploymentState()
    handled = []
    for group in groups.by_key.values():
        if (row := group.whole) is None:
            continue

        topic = state.topics.setdefault(row.topic, TopicRecord(row.first_seen_at))
        is_own = not group.is_only_discovered
        topic.groups[row.group] = GroupRecord(row.first_seen_at, is_own, has_run=group.is_handled_here)
        if group.is_handled_here:
            handled.append(row)

    latest = max((row.last_seen_at for row in handled), default=0.0)
    if recent := [row for row in handled if row.last_seen_at >= latest - REFRESH_SECONDS]:
        names = sorted({row.group for row in recent})
        sagas = {
            name: sorted(row.topic for row in recent if row.group == name)
            for name in names
            if name.startswith(SAGA_PREFIX)
        }
        state.apps.append(AppRecord(None, names, sagas))

    return state
