"""Tells guards and handlers to which tenant the message that is being handled belongs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from reliamq.handlers import DeadLetter, Handler
from reliamq.handlers.handler import Arguments
from reliamq.handlers.parameters import Parameter
from reliamq.settings import Tenant
from reliamq.spi import ConfigurationError, Delivery, EffectBusy, HandlerSignatureError
from reliamq.topics.tenant import TENANT_HEADER

if TYPE_CHECKING:  # they load SQLAlchemy
    from reliamq.tenancy.database import TenantDatabase
    from reliamq.tenancy.directory import TenantDirectory

__all__ = ["CURRENT", "TENANT_PARAMETERS", "TenantHandler", "TenantScope", "current_tenant_db", "for_its_tenant"]

CURRENT: ContextVar[TenantDatabase | None] = ContextVar("site", default=None)
"""The site of the message that this task or thread handles; None if the message names no tenant."""
LIST_PAUSE = timedelta(seconds=5)


class TenantScope:
    """Makes the tenant of a message the current one during its attempt. See `reliamq.consuming.scope.Scope`."""

    def __init__(self, directory: TenantDirectory) -> None:
        self._directory = directory

    def key_of(self, delivery: Delivery) -> str | None:
        return delivery.message.headers.get(TENANT_HEADER)

    async def run(self, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await for_its_tenant(self._directory, delivery, call_next)


async def for_its_tenant(sites: TenantDirectory, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
    """Run an attempt with the tenant of its message as the current one.  This is the outermost middleware."""
    name = delivery.message.headers.get(TENANT_HEADER)
    token = CURRENT.set(None if name is None else await _site_of(sites, name))
    try:
        await call_next()
    finally:
        CURRENT.reset(token)


async def _site_of(sites: TenantDirectory, name: str) -> TenantDatabase:
    if (site := await sites.find(name)) is not None:
        return site
    if sites.fault is not None:  # it may be a new tenant, so no attempt counts
        raise EffectBusy(LIST_PAUSE, f"tenant '{name}' is not known, and the tenants cannot be listed")
    raise ConfigurationError(f"there is no tenant '{name}'; list it, and replay its messages that were given up")


def current_tenant_db() -> TenantDatabase:
    """Return the site of the message that is being handled.  Raises DeadLetter if the message names no tenant."""
    if (site := CURRENT.get()) is None:
        raise DeadLetter("the message names no tenant, and its handler needs one; publish it with tenant=…")
    return site


TENANT_PARAMETERS: Mapping[type, Parameter] = {Tenant: Parameter(lambda _: current_tenant_db().tenant)}
"""Lets handlers take the tenant of their message as a parameter."""


class TenantHandler(Handler):
    """A handler of an application with tenants.  Its parameters of type `Tenant` get the tenant of the message."""

    __slots__ = ()

    def __init__(self, *values: Any) -> None:
        super().__init__(*values)
        if self.batch is not None:
            raise HandlerSignatureError(self.name, None, "takes a batch, whose messages might be of several tenants")

    def arguments(self, providers: Mapping[type, object]) -> Arguments:
        """See `reliamq.handlers.Handler.arguments`."""
        others = super().arguments({**providers, Tenant: None})
        names = [name for name, kind in self.provided if kind is Tenant]

        def arguments(model: BaseModel, delivery: Delivery, resource: Any) -> dict[str, Any]:
            return others(model, delivery, resource) | {name: current_tenant_db().tenant for name in names}

        return arguments
