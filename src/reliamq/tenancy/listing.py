"""Asks the user's function which tenants there are."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from typing import Any, TypeAlias

import anyio.to_thread

from reliamq.runtime.errors import summarize_error
from reliamq.settings import Settings, Tenant
from reliamq.spi import ConfigurationError, ReliamqError, StoreUnavailable
from reliamq.spi.arguments import need

__all__ = ["Tenants", "check_tenants", "list_tenants"]

Tenants: TypeAlias = Callable[[], Iterable[Tenant] | Awaitable[Iterable[Tenant]]]
ANSWER_SECONDS = 10.0


def check_tenants(tenants: object, *, has_own_transactions: bool) -> None:
    """Raise ConfigurationError if the argument `tenants` of an application cannot be used."""
    if tenants is not None and not callable(tenants):
        raise ConfigurationError("Reliamq: tenants must be a function, such as lambda: [Tenant('acme', schema='acme')]")
    if tenants is not None and has_own_transactions:
        raise ConfigurationError("Reliamq: give tenants or transactions, because a guard of your own knows no tenant")


async def list_tenants(tenants: Tenants, settings: Settings) -> Mapping[str, Tenant]:
    """Return the tenants by name.

    Raises StoreUnavailable if the function fails or takes longer than ten seconds, and ConfigurationError if its answer
    is wrong.  Cancelled: a plain function runs on in its thread.
    """
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            listed = await _call(tenants)
    except ReliamqError:
        raise
    except Exception as error:  # the user's function
        raise StoreUnavailable("the function that lists the tenants", summarize_error(error)) from error
    return _by_name(listed, settings)


async def _call(tenants: Tenants) -> list[Any]:
    def in_thread() -> Any:
        answer = tenants()
        return answer if inspect.isawaitable(answer) else list(answer)  # a generator may block too

    if inspect.iscoroutinefunction(tenants):  # a cancellation would leave its coroutine unawaited in the thread
        return list(await tenants())
    answer = await anyio.to_thread.run_sync(in_thread, abandon_on_cancel=True)
    return list(await answer if inspect.isawaitable(answer) else answer)


def _by_name(listed: Iterable[Any], settings: Settings) -> Mapping[str, Tenant]:
    """Raise ConfigurationError if two tenants have one name or one place, because their messages would be mixed up."""
    by_name, by_place = dict[str, Tenant](), dict[Hashable, Tenant]()
    for tenant in listed:
        need(isinstance(tenant, Tenant), "each of the tenants", "a Tenant(name, schema=…, database=…)", type(tenant))
        if by_name.setdefault(tenant.name, tenant) != tenant:
            raise ConfigurationError(f"there are two tenants named '{tenant.name}'; give each a name of its own")
        if (other := by_place.setdefault(_place_of(tenant, settings), tenant)) != tenant:
            raise ConfigurationError(
                f"tenants '{other.name}' and '{tenant.name}' have the same tables; give each its own schema or database"
            )
    return by_name


def _place_of(tenant: Tenant, settings: Settings) -> Hashable:
    """Return where the tables of a tenant are, whatever driver, user and options its URL names."""
    from sqlalchemy.exc import ArgumentError

    from reliamq.database.urls import parse_url

    try:
        url = parse_url(text := tenant.database or settings.database or "")
    except (ArgumentError, ValueError):  # that is reported when this tenant alone is served
        return text, tenant.schema
    server = url.host or url.query.get("host"), url.port or url.query.get("port")
    match url.get_backend_name():
        case "sqlite":
            return os.path.realpath(url.database or ""), tenant.schema
        case "mysql" | "mariadb":  # a schema is a database there
            return server[0], str(server[1] or 3306), settings.tables.schema or url.database, tenant.schema
    # The options of a connection may set its search_path
    schema = tenant.schema or settings.tables.schema or url.query.get("options") or "public"
    return server[0], str(server[1] or 5432), url.database or url.query.get("service"), schema
