"""The database of an application without tenants. SQLAlchemy is imported on first use."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING

import anyio

from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectGuard, Message, OutboxClaims, Publisher
from reliamq.spi.arguments import need
from reliamq.stores.contract import (
    Databases,
    InboxFactory,
    OutboxOpener,
    Relays,
    SessionSource,
    relay_options,
    require_database,
)
from reliamq.telemetry.health import ComponentHealth

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from reliamq.idempotency import TransactionGuard
    from reliamq.outbox import SqlOutboxStore
    from reliamq.stores.database import Database

__all__ = ["SingleDatabase"]


class SingleDatabase(Databases):
    """The database in the settings, if there is one."""

    has_tenants = False

    _session_source: SessionSource | None = None
    _handler_pools: Database | None = None

    async def prepare(self, create_tables: Callable[[], Awaitable[None]]) -> None:
        if self.has_outbox:
            from reliamq.database.connecting.server_limit import retry_while_full

            await retry_while_full(create_tables)

    async def create_tables(self, tenant: str | None) -> None:
        from reliamq.stores.database import create_tables_in

        _reject_tenant(tenant)
        await self.share_main_engine()
        await create_tables_in(await self.main_engine("a table"), self.settings, self._extra_tables)

    async def startup_engines(self) -> Sequence[AsyncEngine]:
        return [await self.engine(None)] if self.has_outbox else []

    def check_tenant(self, argument: str, tenant: str | None) -> None:
        need(tenant is None, argument, "None, because the application has no tenants", tenant)

    def owners_of(self, message: Message) -> Sequence[str | None]:
        return [None]

    async def tenant_names(self) -> Sequence[str | None]:
        return [None] if self.has_outbox else []

    async def tenant_urls(self) -> Sequence[str]:
        return []

    async def engine(self, tenant: str | None) -> AsyncEngine:
        _reject_tenant(tenant)
        return await self.main_engine("the outbox")

    async def for_each[T](
        self, work: Callable[[AsyncEngine], Awaitable[T]], *, feature: str = "the outbox"
    ) -> Mapping[str | None, T | Exception]:
        return {None: await work(await self.main_engine(feature))}

    async def open_outbox(self, tenant: str | None) -> SqlOutboxStore:
        from reliamq.database import MYSQL
        from reliamq.database.safeguards.idle_transactions import end_idle_transactions

        engine = await self.engine(tenant)
        if engine.dialect.name in MYSQL:  # on PostgreSQL, the outbox sets a timeout for each transaction
            end_idle_transactions(engine)
        return self.outbox(engine)

    def relays(self, open_outbox: OutboxOpener | None = None) -> Relays:
        return _SingleRelay(open_outbox or self._open_outbox, self.settings)

    async def for_transaction(self, tenant: str | None) -> SessionSource:
        self.check_tenant("transaction: tenant", tenant)

        if self._session_source is None:
            database = await self._stack.enter_async_context(self._open_database("a transaction"))
            database.waits_for_server = True
            self._session_source = database

        return self._session_source

    async def start_refreshing(self) -> None:
        return

    @asynccontextmanager
    async def open_inbox(
        self, create_guard: InboxFactory, *, in_threads: bool, connection_classes: Collection[str] = ()
    ) -> AsyncIterator[Mapping[str, EffectGuard]]:
        from reliamq.idempotency.inbox import add_native_drivers
        from reliamq.idempotency.native_guard import NativeGuard

        async with self._open_database('effects="transaction"') as database:
            self._handler_pools = database
            engine = await database.session_engine()
            sync_engine = database.sync_engine() if in_threads else None
            sources = {name: await database.native_source(name) for name in connection_classes}

            for source in sources.values():
                await source.pool.check_options()
            await database.check_hooks()

            guard = create_guard(engine, sync_engine)
            # So that the verification takes no connection from handlers. A hook may change which table they write to
            if guard.commits is not None and self._shared is not None and not self.setup.hooks:
                guard.commits.verify_through(self._shared)

            inbox = add_native_drivers(guard, sources)
            yield {"transaction": inbox, **{name: NativeGuard(inbox, name) for name in sources}}

    async def shrink_handler_pools(self, url: str, seconds: float) -> None:
        if self._handler_pools is not None:  # Django has its own connections
            await self._handler_pools.close_idle(seconds, keep=1)

    def inbox_guards(self, guard: EffectGuard) -> Mapping[str | None, TransactionGuard]:
        from reliamq.idempotency import TransactionGuard

        return {None: guard} if isinstance(guard, TransactionGuard) else {}

    def scope_leases(self, guard: EffectGuard) -> EffectGuard:
        return guard

    @property
    def scope(self) -> None:
        return None

    @property
    def is_in_main_database(self) -> bool:
        return True

    @asynccontextmanager
    async def _open_database(self, feature: str) -> AsyncIterator[Database]:
        from reliamq.stores.database import Database

        url = require_database(self.settings, feature)
        database = Database(url, pool_size=self.settings.database_pool_size, setup=self.setup)
        try:
            yield database
        finally:
            await database.close()

    @asynccontextmanager
    async def _open_outbox(self) -> AsyncIterator[OutboxClaims]:
        yield self.outbox(await self.engine(None))


class _SingleRelay:
    def __init__(self, open_outbox: OutboxOpener, settings: Settings) -> None:
        self._open_outbox = open_outbox
        self._settings = settings
        self.health = ComponentHealth("the relay")

    async def run(self, publishing: AbstractAsyncContextManager[Publisher], stop: anyio.Event) -> None:
        from reliamq.outbox.quiet import QuietRelay
        from reliamq.outbox.wakeup import is_listening

        settings = self._settings
        has_explicit_poll = "poll" in settings.relay.model_fields_set

        def may_slow_down() -> bool:
            return not has_explicit_poll and is_listening(settings.database, settings.tables)

        async with self._open_outbox() as store, publishing as publisher:
            relay = QuietRelay(store, publisher, may_slow_down, pulse=self.health, **relay_options(settings))
            await relay.run(stop)


def _reject_tenant(tenant: str | None) -> None:
    if tenant is not None:
        raise ConfigurationError(f"there is no tenant '{tenant}', because the application has no tenants")
