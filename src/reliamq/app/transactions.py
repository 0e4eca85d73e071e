"""Opens transactions on the application's database, for code that adds messages to the outbox.

A block that ends without an exception has committed. An aborted transaction therefore raises an error here, although
PostgreSQL answers its COMMIT with a silent rollback.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, cast

import anyio
import anyio.to_thread

from reliamq.spi.arguments import need
from reliamq.stores import Databases
lazy from reliamq.database.sessions.spare_pools import SparePools

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    from reliamq.database.fence.watch import SessionWatch
    from reliamq.database.native import NativeSource
    from reliamq.database.sessions.checked import CheckedSession
    from reliamq.database.sessions.factory import SessionFactory

__all__ = ["Sessions", "native_sync_transaction", "sync_transaction"]

# Using a session after its block raises an error, because its writes would never be committed
SESSION_OPTIONS: dict[str, Any] = {"expire_on_commit": False, "close_resets_only": False}


class Sessions:
    """Opens the user's sessions. It owns `databases`, and closes them in `aclose`.

    Attributes:
        databases: The databases behind the sessions.
        loop: The event loop in which the methods must run.
    """

    def __init__(self, databases: Databases) -> None:
        self.databases = databases
        self.loop = asyncio.get_running_loop()
        self._spare_pools: SparePools | None = None

    @asynccontextmanager
    async def transaction(
        self, tenant: str | None, session_class: type | None = None, watch: SessionWatch | None = None
    ) -> AsyncIterator[AsyncSession]:
        """See `reliamq.Reliamq.transaction`. `watch` is that of a request, if this is the request's transaction."""
        from reliamq.database.sessions.checked import CheckedSession
        from reliamq.database.sessions.owned import OwnedSession

        source = await self.databases.for_transaction(tenant)
        factory = await self._factory(session_class, watch, is_async=True)
        engine = await source.session_engine()
        if factory is None:
            opening: Any = nullcontext(OwnedSession(engine, sync_session_class=CheckedSession, **SESSION_OPTIONS))
        else:
            opening = factory.for_block(engine, watch)

        with opening as session:
            async with session:
                yield session
                await session.run_sync(_commit, factory)

    @asynccontextmanager
    async def transaction_for_threads(
        self, tenant: str | None, watch: SessionWatch | None = None
    ) -> AsyncIterator[Session]:
        """Like `transaction`, with a sync session that the block passes to a thread. Cancellation awaits a commit."""
        source = await self.databases.for_transaction(tenant)
        factory = await self._factory(None, watch, is_async=False)
        async with source.reserve_sync_connection():
            with _sync_session(source.sync_engine(), factory, watch) as session:
                # Bypass the default thread limiter, whose threads may all be waiting for this session's connection
                limiter = anyio.CapacityLimiter(1)
                try:
                    yield session
                    await anyio.to_thread.run_sync(_commit, session, factory, limiter=limiter)
                finally:
                    with anyio.CancelScope(shield=True):
                        await anyio.to_thread.run_sync(session.close, limiter=limiter)

    @asynccontextmanager
    async def native_transaction(self, connection_class: str, tenant: str | None) -> AsyncIterator[Any]:
        """Like `transaction`, with an async native connection of the named class."""
        from reliamq.database.native import NativeTransaction

        async with NativeTransaction(await self.native_source(connection_class, tenant)) as transaction:
            await transaction.begin()
            yield transaction.lend()
            await transaction.commit()

    @asynccontextmanager
    async def native_transaction_for_threads(self, tenant: str | None) -> AsyncIterator[Any]:
        """Like `transaction_for_threads`, with a `psycopg.Connection`."""
        from reliamq.database.native import NativeTransaction, run_blocking

        source = await self.databases.for_transaction(tenant)
        transaction = NativeTransaction(await source.native_source("psycopg.Connection"))
        limiter = anyio.CapacityLimiter(1)
        lock = threading.Lock()  # a step keeps running in its thread if the task is cancelled
        is_abandoned = False
        failure = None

        def run(step: Callable[[], Coroutine[Any, Any, None]]) -> None:
            with lock:
                if not is_abandoned:
                    run_blocking(step())

        def release(error: BaseException | None) -> None:
            with lock:
                run_blocking(transaction.release(error))

        async with source.reserve_sync_connection():
            try:
                await anyio.to_thread.run_sync(run, transaction.begin, limiter=limiter)
                yield transaction.lend()
                await anyio.to_thread.run_sync(run, transaction.commit, limiter=limiter)
            except Exception as error:
                failure = error  # it may show that the server has become read-only
                raise
            finally:
                is_abandoned = True
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(release, failure, limiter=limiter)

    async def native_source(self, connection_class: str, tenant: str | None) -> NativeSource:
        """Return the pool for native connections of the named class. Raises the errors of `transaction`."""
        source = await self.databases.for_transaction(tenant)
        return await source.native_source(connection_class)

    async def sync_source(self, tenant: str | None, session_class: type | None) -> tuple[Engine, SessionFactory | None]:
        """Return the arguments of `sync_transaction`. Raises the errors of `transaction`."""
        source = await self.databases.for_transaction(tenant)
        return source.sync_engine(), await self._factory(session_class, None, is_async=False)

    async def _factory(
        self, session_class: type | None, watch: SessionWatch | None, *, is_async: bool
    ) -> SessionFactory | None:
        factories = self.databases.setup.factories
        if not factories and session_class is None:
            return None

        from sqlalchemy.ext.asyncio import AsyncSession
        from sqlalchemy.orm import Session

        from reliamq.database.sessions.factory import check_session_class, select_factory

        base = AsyncSession if is_async else Session
        wanted = session_class or base
        need(issubclass(wanted, base), "transaction: the session class", f"a subclass of {base.__name__}", wanted)
        check_session_class(factories, wanted, "the transaction")

        through = None
        if watch is not None:
            self._spare_pools = self._spare_pools or SparePools()
            watch.on_second_session = self._spare_pools.move
            through = self._spare_pools.engine_beside if watch.has_second_sessions else None

        await self.databases.verify_application_engines(is_async=is_async, through=through)
        return select_factory(factories, wanted, is_async=is_async)

    async def aclose(self) -> None:
        """Close the connections."""
        try:
            if self._spare_pools is not None:
                await self._spare_pools.aclose()
        finally:
            await self.databases.aclose()


@contextmanager
def sync_transaction(engine: Engine, factory: SessionFactory | None) -> Iterator[Session]:
    """Open a session in this thread, and commit it when the block ends without an exception."""
    with _sync_session(engine, factory) as session, session:
        yield session
        _commit(session, factory)


def _sync_session(
    engine: Engine, factory: SessionFactory | None, watch: SessionWatch | None = None
) -> AbstractContextManager[Session]:
    """The caller must close the session."""
    from reliamq.database.sessions.checked import CheckedSession

    if factory is None:
        return nullcontext(CheckedSession(engine, **SESSION_OPTIONS))
    return factory.for_block(engine, watch)


@contextmanager
def native_sync_transaction(source: NativeSource) -> Iterator[Any]:
    """Like `sync_transaction`, with a `psycopg.Connection`."""
    from reliamq.database.native import NativeTransaction, run_blocking

    transaction = NativeTransaction(source)
    try:
        run_blocking(transaction.begin())
        yield transaction.lend()
        run_blocking(transaction.commit())
    except BaseException as error:
        run_blocking(transaction.release(error))
        raise
    run_blocking(transaction.release())


def _commit(session: Session, factory: SessionFactory | None) -> None:
    """Commit the open transaction, if any. Raises TransactionRequired if it was aborted."""
    from reliamq.outbox.flushing import insert_last_message

    checked = cast("CheckedSession", session)
    if factory is None:
        checked.check_intact()
        insert_last_message(checked)
        checked.commit_unchecked()
    else:
        factory.commit_block(session)
