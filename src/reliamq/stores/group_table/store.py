"""Reads and changes the table."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from functools import partial

from sqlalchemy import Connection, Table, delete, func, insert, literal, select, update
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import has_table, now_seconds
from reliamq.settings import TableSettings
from reliamq.stores.group_table.recording import DeclaredGroup, find_outdated, write_outdated
from reliamq.stores.group_table.rows import RETIREMENT, WHOLE_GROUP, RecordedGroups, StoredGroup
from reliamq.stores.history_access import HistoryTable, unless_missing, unless_unusable
from reliamq.stores.history_tables import Evidence, history_tables
from reliamq.topics.groups import GroupKey

__all__ = ["GroupTable", "read_groups"]


def read_groups(connection: Connection, settings: TableSettings) -> RecordedGroups:
    """Return the groups, with the database's times. Without the table, there are none. A restore may hide some."""
    table = history_tables(settings).group
    rows = connection.execute(select(table)) if has_table(connection, table) else ()
    return RecordedGroups(StoredGroup(*row) for row in rows)


class GroupTable(HistoryTable):
    """The groups that one database has recorded."""

    async def read(self) -> RecordedGroups:
        """See `read_groups`."""
        async with self._reading() as connection:
            return await connection.run_sync(read_groups, self._settings)

    async def export(self, *related: Table) -> Sequence[StoredGroup] | None:
        """Return all rows, or None without the table. Raises RestoreInProgress, also for the `related` tables."""
        table = self._tables.group
        with unless_missing(table):
            async with self._reading(table, *related) as connection:
                return [StoredGroup(*row) for row in await connection.execute(select(table))]
        return None

    async def event_seconds(self, topics: Collection[str]) -> float:
        """Return the longest time for which these topics' groups retain drops and replays, or 0 if that is unknown."""
        row = self._tables.group.c
        longest = select(func.max(row.evidence_seconds)).where(row.topic.in_(topics), row.message_type == WHOLE_GROUP)

        with unless_unusable():
            async with self._reading() as connection:
                return float(await connection.scalar(longest) or 0)
        return 0.0

    async def record(self, groups: Sequence[DeclaredGroup]) -> None:
        """Add or refresh the rows of these groups. If they are current, this only runs one query."""
        async with self._reading() as connection:
            outdated = await find_outdated(connection, self._tables.group, groups)

        if outdated:
            await self._write(lambda connection: write_outdated(connection, self._tables.group, outdated))

    async def copy(self, topic: str, old: str, new: str, *, has_all_records: bool) -> None:
        """Replace the rows of a new group with those of an old one, if that has any.

        Args:
            topic: The name of the topic.
            old: The old name of the group.
            new: Its new name.
            has_all_records: Whether the processed ids outside the database are known to the new group too.
        """
        if (await self.read()).of(topic, old).rows:
            await self._write(partial(self._copy, topic, old, new, has_all_records))

    async def backdate(self, groups: Collection[GroupKey], since: float, *, includes_changed: bool) -> None:
        """Make newer transactional handlers account for all messages from a time on, if their group is older.

        A newer group may have had another name. Without the table or a permission, this does nothing.

        Args:
            groups: The groups.
            since: The time, by the database's clock.
            includes_changed: Whether to include the handlers that existed before, and were changed or added again.
        """
        table = self._tables.group
        columns = [table.c.first_seen_at, table.c.changed_at] if includes_changed else [table.c.first_seen_at]

        async def write(connection: AsyncConnection) -> None:
            for topic, group in sorted(groups):
                whole = recorded.of(topic, group).whole
                if whole is not None and whole.first_seen_at <= since:
                    handlers = update(table).filter_by(topic=topic, group_name=group, evidence=Evidence.INBOX.value)
                    for column in columns:
                        await connection.execute(handlers.where(column > since).values({column: since}))

        with unless_unusable():
            recorded = await self.read()
            await self._write(write)

    async def restore(self, group: DeclaredGroup) -> None:
        """Make a removed group account for all messages since its `declared_at`, unless the table is unusable."""
        table = self._tables.group
        topic, name = group.key
        rows = update(table).filter_by(topic=topic, group_name=name).where(table.c.message_type != RETIREMENT)

        async def write(connection: AsyncConnection) -> None:
            await write_outdated(connection, table, [group])
            since = now_seconds() - (time.monotonic() - group.declared_at)
            await connection.execute(rows.where(table.c.first_seen_at > since).values(first_seen_at=since))

        with unless_unusable():
            await self._write(write)

    async def retire(self, groups: Collection[GroupKey]) -> None:
        """Record that these groups were deleted on purpose. Without the table or a permission, do nothing."""
        with unless_unusable():
            await self._write(partial(self._retire, groups))

    async def _copy(self, topic: str, old: str, new: str, has_all_records: bool, connection: AsyncConnection) -> None:
        table = self._tables.group
        row = table.c
        of_old = (row.topic == topic, row.group_name == old, row.message_type != RETIREMENT)
        of_new = (row.topic == topic, row.group_name == new)
        columns = [literal(new) if column is row.group_name else column for column in row]

        await connection.execute(delete(table).where(*of_new))
        await connection.execute(insert(table).from_select(list(row), select(*columns).where(*of_old)))

        if not has_all_records:
            is_elsewhere = (row.message_type != WHOLE_GROUP, row.evidence == Evidence.NONE.value)
            changed = update(table).where(*of_new, *is_elsewhere, row.evidence_seconds > 0)
            await connection.execute(changed.values(changed_at=now_seconds()))

    async def _retire(self, groups: Collection[GroupKey], connection: AsyncConnection) -> None:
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
