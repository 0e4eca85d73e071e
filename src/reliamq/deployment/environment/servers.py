"""Lists the servers of an application that can have a mark, and reports those that lack the right one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.registry.marks import ServerMark, mark_in
from reliamq.deployment.registry.sessions import read_current_snapshot
from reliamq.extensions import AppContext
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.client_cache import active_cache
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import end_tasks, gather_results
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, Finding, KeepsMetadata, Metadata, Severity
from reliamq.stores import Databases
from reliamq.stores.leases import lease_server

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from reliamq.stores.lock_table.environment import DatabaseMark

__all__ = [
    "READ_SECONDS",
    "all_brokers",
    "broker_mark",
    "database_mark",
    "describe_marks",
    "lease_mark",
    "read_marks",
    "server_marks",
]

READ_SECONDS = 15.0


def all_brokers(app: AppContext) -> Sequence[Backend]:
    """Return each single broker in use, including the previous one of a migration."""
    return [member for backend in brokers_of(app.get_backend()).backends() for member in members_of(backend)]


def broker_mark(backend: Backend) -> ServerMark:
    """Return the mark of a single broker."""
    return ServerMark(backend, f"broker {masked(backend.url)}")


def lease_mark(settings: Settings) -> ServerMark | None:
    """Return the mark of the server in the setting `leases`, if there is one."""
    if settings.leases is None:
        return None
    return ServerMark(lease_server(settings, settings.leases), f"lease server {masked(settings.leases)}")


def server_marks(app: AppContext) -> Sequence[ServerMark]:
    """Return the marks of the brokers and the lease server."""
    return [*map(broker_mark, all_brokers(app)), *filter(None, [lease_mark(app.get_settings())])]


def database_mark(engine: AsyncEngine, settings: Settings) -> DatabaseMark:
    """Return the mark of a database or a tenant. This loads SQLAlchemy."""
    from reliamq.stores.lock_table.environment import DatabaseMark

    return DatabaseMark(engine, settings)


async def read_marks(app: AppContext, databases: Databases) -> dict[str, str | BaseException | None]:
    """Return the mark of each server and tenant, or the error from reading it, by label. A job does not reconnect."""
    settings = databases.settings
    readers: dict[str, Callable[[], Awaitable[str | None]]] = {}
    if settings.database is not None:
        database = database_mark(await databases.main_engine("a mark"), settings)
        readers[database.label] = database.read
    for broker in all_brokers(app):
        readers[broker_mark(broker).label] = partial(_read_broker, broker)
    if (leases := lease_mark(settings)) is not None:
        readers[leases.label] = partial(_read_lease_server, leases)

    results = await gather_results(asyncio.wait_for(read(), READ_SECONDS) for read in readers.values())
    found = dict(zip(readers, results, strict=True))

    if databases.has_tenants:
        tenants = await databases.for_each(lambda engine: database_mark(engine, settings).read())
        found |= {f"tenant {name}": result for name, result in tenants.items()}
    return found


async def _read_broker(backend: Backend) -> str | None:
    return (await read_current_snapshot(backend)).environment if isinstance(backend, KeepsMetadata) else None


async def _read_lease_server(mark: ServerMark) -> str | None:
    if (cache := active_cache()) is None or not isinstance(mark.server, KeepsMetadata):
        return await mark.read()

    async with cache.use(mark.label, partial(_open_metadata, mark.server), None) as metadata:
        return mark_in(await metadata.read())


@asynccontextmanager
async def _open_metadata(server: KeepsMetadata) -> AsyncIterator[Metadata]:
    """Enter and exit the metadata in one task, because a backend may have a task group in it."""
    opened: asyncio.Future[Metadata] = asyncio.get_running_loop().create_future()

    async def keep_open() -> None:
        async with server.metadata() as metadata:
            opened.set_result(metadata)
            await anyio.sleep_forever()

    task = asyncio.create_task(keep_open(), name="metadata of the lease server")
    outcomes: list[asyncio.Future[Any]] = [opened, task]
    try:
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        yield opened.result()
    finally:
        await end_tasks([task])


def describe_marks(marks: dict[str, str | BaseException | None], environment: str) -> Sequence[Finding]:
    """Return a finding for each result of `read_marks` that is not `environment`."""
    findings = [_describe(label, mark, environment) for label, mark in marks.items() if mark != environment]
    return [with_code(finding, Code.ENVIRONMENT_MARK) for finding in findings]


def _describe(label: str, mark: str | BaseException | None, environment: str) -> Finding:
    if isinstance(mark, BaseException):
        why = f"Its mark cannot be read: {summarize_error(mark)}."
        fix = "Check again when the server is available."
        problem = "its environment could not be checked"
        return Finding(Severity.UNSEEN, label, "environment", "unknown", repr(environment), why, fix, problem=problem)

    if mark is None:
        why = "It is new, or has lost its mark, so it accepts the processes of any environment."
        fix = "When all its processes have the setting 'environment', run `reliamq environment mark MODULE:APP`"
        problem = f"it is not marked as part of the environment {environment!r}"
        return Finding(Severity.RISKS, label, "environment", "not marked", repr(environment), why, fix, problem=problem)

    why = "It belongs to another environment, so it refuses processes with these settings."
    fix = "Use the URL of a server of your own environment."
    problem = f"its environment is {mark!r}, but should be {environment!r}"
    return Finding(Severity.RISKS, label, "environment", repr(mark), repr(environment), why, fix, problem=problem)
