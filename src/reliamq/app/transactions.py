"""Opens transactions on the database of an application, for the code that adds messages to the outbox.

A block that ends without an exception has committed.  So a transaction that the database gave up is an error here,
although PostgreSQL answers its COMMIT with a silent rollback.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import anyio
import anyio.to_thread

from reliamq.runtime.tasks import background_tasks
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, TransactionRequired
from reliamq.spi.arguments import need
from reliamq.stores.leases import database_of
from reliamq.telemetry import otel
from reliamq.tenancy.listing import Tenants

if TYPE_CHECKING:  # they load SQLAlchemy
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    from reliamq.app.application import Reliamq
    from reliamq.tenancy.database import Database, TenantDatabase
    from reliamq.tenancy.directory import TenantDirectory

__all__ = ["Sessions", "sessions_of", "sync_transaction"]

# A session that is used after its block raises an error, because nobody would commit what it writes then
OPTIONS: dict[str, Any] = {"expire_on_commit": False, "close_resets_only": False}
GIVEN_UP = (
    "nothing was committed, because a statement failed and the block went on; raise an exception or call "
    "session.rollback(), or use session.begin_nested() around a statement that may fail"
)


class Sessions:
    """Keeps the engines for transactions, which are made at their first use.  loop: where its methods must run."""

    def __init__(self, settings: Settings, tenants: Tenants | None) -> None:
        self._settings, self._tenants, self._stack = settings, tenants, AsyncExitStack()
        self._database: Database | None = None
        self._sites: TenantDirectory | None = None
        self._prepared: dict[str, TenantDatabase] = {}
        self.loop = asyncio.get_running_loop()

    @asynccontextmanager
    async def transaction(self, tenant: str | None) -> AsyncIterator[AsyncSession]:
        """See `reliamq.Reliamq.transaction`."""
        from sqlalchemy.ext.asyncio import AsyncSession

        site = await self._site_named(tenant)
        engine = await (self._own_database().engine() if site is None else site.session_engine())
        async with AsyncSession(engine, **OPTIONS) as session:
            yield session
            await session.run_sync(_commit)

    @asynccontextmanager
    async def transaction_for_threads(self, tenant: str | None) -> AsyncIterator[Session]:
        """Do the same with a plain session, which the block hands to a thread.  Cancelled: a commit is awaited."""
        from sqlalchemy.orm import Session

        site = await self._site_named(tenant)
        database = self._own_database() if site is None else site.database
        async with database.reserve_sync_connection():
            session = Session((site or database).sync_engine(), **OPTIONS)
            # Not one of the usual threads, because they may all be waiting for the connection that this session has
            limiter = anyio.CapacityLimiter(1)
            try:
                yield session
                await anyio.to_thread.run_sync(_commit, session, limiter=limiter)
            finally:
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(session.close, limiter=limiter)

    async def sync_engine(self, tenant: str | None) -> Engine:
        """Return the engine for `sync_transaction`.  Raises the errors of `transaction`."""
        return (await self._site_named(tenant) or self._own_database()).sync_engine()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._stack.aclose()

    async def _site_named(self, tenant: str | None) -> TenantDatabase | None:
        """Return the site of a tenant, or None if the application has no tenants."""
        if self._tenants is None:
            need(tenant is None, "transaction: tenant", "None, because the application has no tenants", tenant)
            return None
        need(isinstance(tenant, str), "transaction: tenant", "a name, because each tenant has its own tables", tenant)
        return await self._site_of(str(tenant), await self._followed(self._tenants))

    def _own_database(self) -> Database:
        from reliamq.tenancy.database import Database

        if self._database is None:
            url = database_of(self._settings, "a transaction")
            self._database = Database(url, pool_size=self._settings.database_pool_size, stays_busy=True)
            self._stack.push_async_callback(self._database.close)
        return self._database

    async def _followed(self, tenants: Tenants) -> TenantDirectory:
        """Return the sites of the tenants, which stay up to date from the first call on."""
        from reliamq.tenancy.directory import open_directory

        if self._sites is None:  # neither block waits for anything when it is entered, so no other task comes between
            self._sites = await self._stack.enter_async_context(open_directory(tenants, self._settings))
            with otel.quiet():
                await self._stack.enter_async_context(background_tasks(self._sites.keep_current()))
        return self._sites

    async def _site_of(self, name: str, sites: TenantDirectory) -> TenantDatabase:
        if await sites.find(name) is None and sites.fault is not None:
            raise sites.fault
        site = sites.named(name)
        if self._prepared.get(name) is not site:  # a tenant may be newer than this process, and have no tables yet
            await site.prepare()
            self._prepared[name] = site
        return site


def sessions_of(app: Reliamq) -> Sessions:
    """Return the sessions of an application.  Raises ConfigurationError if it is closed."""
    if app._sessions is None:
        raise ConfigurationError("the application is not open; begin transactions inside 'async with app:'")
    return app._sessions


@contextmanager
def sync_transaction(engine: Engine) -> Iterator[Session]:
    """Open a session in this thread, and commit it when the block ends without an exception."""
    from sqlalchemy.orm import Session

    with Session(engine, **OPTIONS) as session:
        yield session
        _commit(session)


def _commit(session: Session) -> None:
    """Commit what the block has left open.  Raises TransactionRequired if the transaction has failed before."""
    if not session.is_active or _has_failed_on_postgresql(session):
        raise TransactionRequired(GIVEN_UP)
    session.commit()


def _has_failed_on_postgresql(session: Session) -> bool:
    from reliamq.database import has_failed

    is_open = session.in_transaction() and session.get_bind().dialect.name == "postgresql"
    return is_open and has_failed(session.connection())
