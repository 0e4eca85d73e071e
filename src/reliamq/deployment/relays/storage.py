"""Finds the records of relays. With tenants, the first few by name that respond each keep a copy."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from reliamq.database.sqlite.configuration import missing_file
from reliamq.group_catalog.storage import COPIES, TENANT_TIMEOUT_SECONDS
from reliamq.runtime.tasks import gather_results
from reliamq.stores import Databases
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.progress_table.relays import RelayRecord, RelayRows, StoredRelay

__all__ = ["change_relays", "read_relays"]


async def read_relays(databases: Databases) -> Sequence[StoredRelay]:
    """Return the newest record of each relay. There are none without the table, or the permission to read it."""
    copies = await _for_each_copy(databases, RelayRows.read)
    oldest_first = sorted((relay for copy in copies for relay in copy or ()), key=lambda relay: relay.written_at)
    return list({relay.name: relay for relay in oldest_first}.values())


async def change_relays(databases: Databases, written: Mapping[str, RelayRecord], removed: Collection[str]) -> None:
    """Write and remove records. This does nothing without the table, or the permission to change it."""
    await _for_each_copy(databases, lambda rows: rows.change(written, removed))


async def _for_each_copy[T](databases: Databases, work: Callable[[RelayRows], Awaitable[T]]) -> Sequence[T | None]:
    """Return the results of the copies that respond, or raise the first error if no database does."""

    async def run(tenant: str | None) -> T | None:
        async with asyncio.timeout(None if tenant is None else TENANT_TIMEOUT_SECONDS):
            engine = await databases.engine(tenant)
            if not missing_file(engine):  # a connection would create it
                with unless_unusable():
                    return await work(RelayRows(engine, databases.settings.tables))
        return None

    tenants = sorted(await databases.tenant_names(), key=str)
    await databases.start_refreshing()  # otherwise each engine would list the tenants again

    errors: list[BaseException] = []
    for start in range(0, len(tenants), COPIES):
        results = await gather_results(map(run, tenants[start : start + COPIES]))
        if responses := [result for result in results if not isinstance(result, BaseException)]:
            return responses
        errors += [result for result in results if isinstance(result, BaseException)]

    if errors:
        raise errors[0]
    return []
