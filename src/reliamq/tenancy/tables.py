"""Creates the tables of an application that has tenants.

The database in the settings gets the tables for leases and locks, but no outbox.  So a session that belongs to no
tenant fails when it adds a message.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from sqlalchemy import Connection

from reliamq import idempotency
from reliamq.database import has_table, open_engine
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.errors import summarize_error
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, StoreUnavailable
from reliamq.tenancy.database import TenantDatabase
from reliamq.tenancy.directory import TenantDirectory, on_each, open_directory
from reliamq.tenancy.listing import Tenants

__all__ = ["create_tables_of", "prepare_tenants"]

logger = logging.getLogger("reliamq.tenants")
CREATE_SECONDS = 60.0
SHOWN = 5


async def prepare_tenants(tenants: Tenants, settings: Settings) -> None:
    """Create the tables of new tenants when an application opens.  A tenant that fails is logged, and stops nothing."""
    async with open_directory(tenants, settings) as sites:
        await sites.refresh()
        await _create_shared_tables(sites, settings)
        if failures := _failures(await on_each(sites.current.values(), TenantDatabase.prepare)):
            logger.warning("the application opens, although some tenants cannot be served now: %s", failures)


async def create_tables_of(name: str | None, tenants: Tenants, settings: Settings) -> None:
    """Create and check the tables of one tenant, or of all (None).  Raises StoreUnavailable if some of all failed."""
    async with open_directory(tenants, settings) as sites:
        await sites.refresh()
        if name is not None:
            await sites.named(name).create_tables()
            return
        await _create_shared_tables(sites, settings)
        if failures := _failures(
            await on_each(sites.current.values(), TenantDatabase.create_tables, seconds=CREATE_SECONDS)
        ):
            raise StoreUnavailable("the other tenants have their tables, but not", failures)


async def _create_shared_tables(sites: TenantDirectory, settings: Settings) -> None:
    if settings.database is not None:
        async with open_engine(settings.database) as engine:
            await idempotency.create_tables_async(engine, tables=settings.tables)
            async with engine.connect() as connection:
                await connection.run_sync(_refuse_outbox_of_nobody, sites, settings)


def _refuse_outbox_of_nobody(connection: Connection, sites: TenantDirectory, settings: Settings) -> None:
    """Raise ConfigurationError if the database in the settings has an outbox that belongs to no tenant."""
    outbox, here = outbox_tables(settings.tables).message, (None, connection.dialect.default_schema_name)
    owners = [
        one for one in sites.current.values() if one.database.url == settings.database and one.tenant.schema in here
    ]
    if not owners and has_table(connection, outbox):
        raise ConfigurationError(
            f"table {outbox.fullname} belongs to no tenant, so nobody would send the messages that a session adds "
            "there by mistake; drop it when it is empty, or list a tenant for it, such as Tenant('main').  Then replay "
            "no row that was sent before: it would get a new id, and take effect again"
        )


def _failures(results: Mapping[str, Exception | None]) -> str:
    """Name the first few tenants that failed, and why; empty if none did."""
    lines = [f"tenant '{name}' ({summarize_error(error)})" for name, error in results.items() if error is not None]
    return ", ".join(lines[:SHOWN]) + (f" and {len(lines) - SHOWN} more" if len(lines) > SHOWN else "")
