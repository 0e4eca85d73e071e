"""Checkpoints for the outboxes that have none on a broker: those of tenants, and of relays without the permission.

A relay reserves a checkpoint in an outbox's database after it has sent from it, and remembers the value. For a tenant,
it also does so periodically, and keeps a copy in the main database, which outlives the process. A broker would need a
queue for each tenant.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from reliamq.durability.checkpoints.losses import report_database_loss
from reliamq.durability.reporting import LossReporters
from reliamq.stores.lock_table.checkpoint_state import outbox_group
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.topics.groups import GroupKey

__all__ = ["OutboxCheckpoints"]


class OutboxCheckpoints:
    """Advances and compares the checkpoints of outboxes. Its methods raise database errors and TimeoutError.

    Args:
        database_of: Returns the database of a tenant, or for None the application's only one.
        main: The main database, if the application has both that and tenants.
        reporters: Log a loss.
    """

    def __init__(
        self,
        database_of: Callable[[str | None], Awaitable[DatabaseCheckpoints]],
        main: DatabaseCheckpoints | None,
        reporters: LossReporters,
    ) -> None:
        self._database_of = database_of
        self._main = main
        self._reporters = reporters
        self._reserved: dict[str | None, int] = {}

    async def advance(self, tenant: str | None) -> None:
        """Reserve the next checkpoint of an outbox, and report a database that lacks the previous one."""
        group = _group_of(tenant)
        copy = await self._read_copy(group)
        expected = max(copy, self._reserved.get(tenant, 0))

        compare = partial(report_database_loss, self._reporters.of(tenant), group, expected)
        database = await self._database_of(tenant)
        value = await database.reserve([group], expected, compare)
        self._reserved[tenant] = value

        if self._main is not None:
            if not copy:
                await self._main.reserve([group], 0, lambda _: None)  # creates the row
            await self._main.confirm([group], value)

    async def is_behind(self, tenant: str) -> bool:
        """Return whether a tenant's database has lost a checkpoint, and no relay has recorded that yet."""
        group = _group_of(tenant)
        copy = await self._read_copy(group)
        database = await self._database_of(tenant)
        return (await database.read([group])).reserved.get(group, 0) < copy

    async def _read_copy(self, group: GroupKey) -> int:
        return 0 if self._main is None else (await self._main.read([group])).confirmed.get(group, 0)


def _group_of(tenant: str | None) -> GroupKey:
    return "", outbox_group(tenant or "")
