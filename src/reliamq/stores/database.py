"""Creates the tables of an application, and opens its outbox, where its settings say.

SQLAlchemy is loaded only when it is needed, because an application without a database starts faster without it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.settings import Settings
from reliamq.spi import ConfigurationError
from reliamq.stores.leases import database_of
from reliamq.tenancy.listing import Tenants

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from reliamq.outbox import SqlOutboxStore

__all__ = ["create_tables", "create_tables_in", "open_database", "open_outbox", "outbox_in"]


async def create_tables(settings: Settings, tenants: Tenants | None, tenant: str | None) -> None:
    """See `reliamq.Reliamq.create_tables`."""
    from reliamq.database import open_engine
    from reliamq.tenancy.tables import create_tables_of

    if tenants is not None:
        await create_tables_of(tenant, tenants, settings)
        return
    _refuse_tenant(tenant)
    async with open_engine(database_of(settings, "a table")) as engine:
        await create_tables_in(engine, settings)


async def create_tables_in(engine: AsyncEngine, settings: Settings) -> None:
    """Create the missing tables for the outbox, processed ids, leases and locks in one database."""
    from reliamq import idempotency, outbox

    await outbox.create_tables_async(engine, keep=bool(settings.outbox.keep), tables=settings.tables)
    await idempotency.create_tables_async(engine, tables=settings.tables)


@asynccontextmanager
async def open_outbox(settings: Settings, tenants: Tenants | None, tenant: str | None) -> AsyncIterator[SqlOutboxStore]:
    """See `reliamq.Reliamq.outbox_store`."""
    async with open_database(settings, tenants, tenant) as engine:
        yield outbox_in(engine, settings, has_tenants=tenants is not None)


@asynccontextmanager
async def open_database(settings: Settings, tenants: Tenants | None, tenant: str | None) -> AsyncIterator[AsyncEngine]:
    """Open the database that has the outbox of an application, or that of one of its tenants."""
    from reliamq.database import open_engine
    from reliamq.tenancy.directory import open_directory

    if tenants is None:
        _refuse_tenant(tenant)
        async with open_engine(database_of(settings, "the outbox")) as engine:
            yield engine
        return
    if tenant is None:
        raise ConfigurationError("each tenant has an outbox of its own; name one with tenant=…, or --tenant")
    async with open_directory(tenants, settings) as sites:
        await sites.refresh()
        yield await sites.named(tenant).engine()


def outbox_in(engine: AsyncEngine, settings: Settings, *, has_tenants: bool = False) -> SqlOutboxStore:
    """Return the outbox in one database.  has_tenants: whether it is a tenant's."""
    from reliamq.outbox import SqlOutboxStore

    attempts, keep = settings.relay.attempts, settings.outbox.keep
    return SqlOutboxStore(engine, max_attempts=attempts, keep=keep, tables=settings.tables, has_tenants=has_tenants)


def _refuse_tenant(tenant: str | None) -> None:
    if tenant is not None:
        raise ConfigurationError(f"there is no tenant '{tenant}', because the application has no tenants")
