"""Runs a query in the database of each tenant."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

import anyio
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq, databases_of
from reliamq.database import READING
from reliamq.ui.background import describe_cause, with_timeout
from reliamq.ui.failed_messages import tenant_names

__all__ = ["read_concurrently", "read_databases", "read_outboxes", "select_tenants"]


MAX_CONCURRENT_QUERIES = 8


async def select_tenants(app: Reliamq, name: str) -> Sequence[str | None]:
    """Return the named tenant, or for an empty name those of all outboxes. Raise HTTPException for an unknown one."""
    tenants = await with_timeout(tenant_names(app))
    if name and name not in tenants:
        raise HTTPException(404, f"The application has no tenant '{name}'.")
    return [name] if name else tenants


async def read_outboxes[T](
    app: Reliamq, tenants: Collection[str | None], read: Callable[[AsyncConnection], Awaitable[T]]
) -> tuple[dict[str | None, T], list[str]]:
    """Return the result of `read` by tenant, and an error message for each outbox that could not be read."""

    async def connect_and_read(engine: AsyncEngine, _: str | None) -> T:
        async with engine.execution_options(**{READING: True}).connect() as connection:
            return await read(connection)

    return await read_databases(app, tenants, connect_and_read, "The outbox")


async def read_databases[T](
    app: Reliamq, tenants: Collection[str | None], read: Callable[[AsyncEngine, str | None], Awaitable[T]], subject: str
) -> tuple[dict[str | None, T], list[str]]:
    """Like `read_outboxes`, but call `read` with the engine and the tenant, and begin each error with `subject`."""
    results: dict[str | None, T] = {}

    async def read_one(tenant: str | None) -> None:
        results[tenant] = await read(await databases.engine(tenant), tenant)

    names = {tenant: subject if tenant is None else f"{subject} of tenant '{tenant}'" for tenant in tenants}
    async with databases_of(app) as databases:
        await databases.start_refreshing()  # otherwise each query would list the tenants again
        troubles = await read_concurrently(names, read_one)
    return results, troubles


async def read_concurrently[T](names: Mapping[T, str], read: Callable[[T], Awaitable[None]]) -> list[str]:
    """Call `read` for each key of `names`, and return a message that begins with its name for each call that fails."""
    troubles: list[str] = []
    slots = anyio.Semaphore(MAX_CONCURRENT_QUERIES)

    async def try_read(source: T) -> None:
        try:
            async with slots:
                await with_timeout(read(source))
        except Exception as error:  # shown on the page
            troubles.append(f"{names[source]} cannot be read: {describe_cause(error)}")

    async with anyio.create_task_group() as tasks:
        for source in names:
            tasks.start_soon(try_read, source)
    return sorted(troubles)
