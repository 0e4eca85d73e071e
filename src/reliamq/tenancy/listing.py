"""Calls the user's function that lists the tenants, and validates its result."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from typing import Any

from reliamq.runtime.errors import summarize_error
from reliamq.runtime.threads import run_abandonable
from reliamq.settings import Settings, Tenant
from reliamq.spi import ConfigurationError, ReliamqError, StoreUnavailable
from reliamq.spi.arguments import need

__all__ = ["Tenants", "check_tenants", "list_tenants", "location_of"]

type Tenants = Callable[[], Iterable[Tenant] | Awaitable[Iterable[Tenant]]]
LIST_TIMEOUT_SECONDS = 10.0


def check_tenants(tenants: object, *, has_own_transactions: bool) -> None:
    """Raise ConfigurationError if an application's `tenants` argument is invalid."""
    if tenants is not None and not callable(tenants):
        raise ConfigurationError("Reliamq: tenants must be a function, such as lambda: [Tenant('acme', schema='acme')]")
    if tenants is not None and has_own_transactions:
        raise ConfigurationError("Reliamq: give tenants or transactions, because a custom guard is not tenant-aware")


async def list_tenants(tenants: Tenants, settings: Settings) -> Mapping[str, Tenant]:
    """Return the tenants by name. After a cancellation, a sync function keeps running in its thread.

    Raises:
        StoreUnavailable: The function failed, or took longer than ten seconds.
        ConfigurationError: Its result is invalid.
    """
    try:
        async with asyncio.timeout(LIST_TIMEOUT_SECONDS):
            listed = await _call(tenants)
    except ReliamqError:
        raise
    except Exception as error:  # from the user's function
        raise StoreUnavailable("the function that lists the tenants", summarize_error(error)) from error

    return _index_by_name(listed, settings)


async def _call(tenants: Tenants) -> list[Any]:
    def call_in_thread() -> Any:
        result = tenants()
        return result if inspect.isawaitable(result) else list(result)  # a generator may block too

    if inspect.iscoroutinefunction(tenants):  # in a thread, a cancellation would leave its coroutine unawaited
        return list(await tenants())

    result = await run_abandonable(call_in_thread)
    return list(await result if inspect.isawaitable(result) else result)


def _index_by_name(listed: Iterable[Any], settings: Settings) -> Mapping[str, Tenant]:
    """Raise ConfigurationError if two tenants share a name or a location, which would mix up their messages."""
    by_name: dict[str, Tenant] = {}
    by_location: dict[Hashable, Tenant] = {}

    for tenant in listed:
        need(isinstance(tenant, Tenant), "each of the tenants", "a Tenant(name, schema=…, database=…)", type(tenant))
        if by_name.setdefault(tenant.name, tenant) != tenant:
            raise ConfigurationError(f"there are two tenants named '{tenant.name}'; give each a unique name")

        other = by_location.setdefault(location_of(tenant, settings), tenant)
        if other != tenant:
            raise ConfigurationError(
                f"tenants '{other.name}' and '{tenant.name}' have the same tables; give each its own schema or database"
            )

    return by_name


def location_of(tenant: Tenant, settings: Settings) -> Hashable:
    """Return where a tenant's tables are, regardless of the driver, user and options in its URL."""
    from sqlalchemy.exc import ArgumentError

    from reliamq.database.urls import parse_url

    text = tenant.database or settings.database or ""
    try:
        url = parse_url(text)
    except ArgumentError, ValueError:  # reported later, for this tenant only
        return text, tenant.schema

    host = url.host or url.query.get("host")
    port = url.port or url.query.get("port")

    match url.get_backend_name():
        case "sqlite":
            return os.path.realpath(url.database or ""), tenant.schema
        case "mysql" | "mariadb":  # there, a schema is a database
            return host, str(port or 3306), settings.tables.schema or url.database, tenant.schema

    # The connection options may set the search_path
    schema = tenant.schema or settings.tables.schema or url.query.get("options") or "public"
    return host, str(port or 5432), url.database or url.query.get("service"), schema
