"""The current tenant: the tenant of the message that is being handled. Guards and handlers read it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from datetime import timedelta
from typing import TYPE_CHECKING

from reliamq.handlers import DeadLetter
from reliamq.spi import ConfigurationError, Delivery, EffectBusy
from reliamq.topics.tenant import TENANT_HEADER

if TYPE_CHECKING:  # they load SQLAlchemy
    from reliamq.tenancy.database import TenantDatabase
    from reliamq.tenancy.directory import TenantDirectory

__all__ = ["CURRENT", "TenantScope", "current_tenant_db"]

CURRENT: ContextVar[TenantDatabase | None] = ContextVar("tenant_db", default=None)
"""The tenant database of the message that this task or thread handles, or None if the message names no tenant."""
LIST_PAUSE = timedelta(seconds=5)
"""How long the message of an unknown tenant is postponed while the tenants cannot be listed."""


class TenantScope:
    """Makes the tenant of a message the current one during its attempt. See `reliamq.consuming.scope.Scope`."""

    def __init__(self, directory: TenantDirectory) -> None:
        self._directory = directory

    def key_of(self, delivery: Delivery) -> str | None:
        """Return the name of a message's tenant, so that a batch never mixes tenants."""
        return delivery.message.headers.get(TENANT_HEADER)

    def database_url(self) -> str | None:
        """Return the database of the current tenant, or None if the message names no tenant."""
        tenant_db = CURRENT.get()
        return None if tenant_db is None else tenant_db.database.url

    async def run(self, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        """Await `call_next()` with the tenant of the message as the current one.

        Raises:
            EffectBusy: The tenant is unknown, and the tenants cannot be listed.
            ConfigurationError: The tenant is not listed.
        """
        name = self.key_of(delivery)
        token = CURRENT.set(None if name is None else await self._find(name))
        try:
            await call_next()
        finally:
            CURRENT.reset(token)

    async def _find(self, name: str) -> TenantDatabase:
        if (tenant_db := await self._directory.find(name)) is not None:
            return tenant_db
        if self._directory.refresh_error is not None:  # it may be a new tenant, so no attempt counts
            raise EffectBusy(LIST_PAUSE, f"tenant '{name}' is not known, and the tenants cannot be listed")
        raise ConfigurationError(f"there is no tenant '{name}'; list it, then replay its dead letters")


def current_tenant_db() -> TenantDatabase:
    """Return the database of the current tenant. Raises DeadLetter if the message names no tenant."""
    if (tenant_db := CURRENT.get()) is None:
        raise DeadLetter("the message names no tenant, and its handler needs one; publish it with tenant=…")
    return tenant_db
