"""Points the harness's handlers, transactions and relay at a test's own database."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Registry
from reliamq.app.infrastructure import Infrastructure
from reliamq.database.native import NativeSource
from reliamq.handlers.handler import connection_class_of
from reliamq.idempotency import TransactionGuard
from reliamq.runtime.threads import executor_of_test
from reliamq.settings import RelaySettings, Settings
from reliamq.spi import ConfigurationError, Delivery, EffectGuard, OutboxRow, Publisher
from reliamq.stores import Databases, SingleDatabase
from reliamq.stores.database import Database
from reliamq.stores.setup import SESSION_CONNECTION, TransactionSetup
from reliamq.testing._sync.database import OwnDatabase
from reliamq.testing._sync.rows import NewRows
from reliamq.testing.staging.broker import StagedBackend
from reliamq.testing.staging.clock import StageClock
from reliamq.testing.staging.opening import Plan
from reliamq.testing.staging.outbox import StagedOutbox
from reliamq.testing.staging.shared import SharedBroker
from reliamq.testing.staging.surroundings import StagedSurroundings

__all__ = ["NO_DATABASE", "OwnInfrastructure", "OwnPlan", "without_notifications"]

NO_DATABASE = (
    "the test harness has no database here, because it gets one only for the duration of each test; give this fixture "
    "the scope 'function', or pass an engine to sync_fixture. With pytest-django, add the mark django_db"
)


def without_notifications(settings: Settings) -> Settings:
    """Return settings with which a commit wakes no relay of the configured database."""
    relay: RelaySettings = settings.relay.model_copy(update={"listen": False})
    return settings.model_copy(update={"relay": relay})


@dataclass(frozen=True)
class OwnPlan(Plan):
    """A `Plan` for a test's own database.

    Attributes:
        own: That database.
        rows: The test's rows in it, or None between tests.
        errors: Receives the error of each failed attempt.
    """

    own: OwnDatabase | None = None
    rows: NewRows | None = None
    errors: list[tuple[Delivery, Exception]] = field(default_factory=list)

    @property
    def _server(self) -> str | None:
        """The temporary database is a SQLite file, unless the application refuses to start on SQLite."""
        is_native = any(connection_class_of(handler) for handler in self.app.handlers)
        return self.own.url if self.own is not None and (is_native or self.app.settings.tables.schema) else None

    async def _test_settings(self, stack: AsyncExitStack, broker: SharedBroker) -> Settings:
        settings = without_notifications(await super()._test_settings(stack, broker))
        return settings if self.own is None else settings.model_copy(update={"tables": self.app.settings.tables})

    def _create_infrastructure(
        self, settings: Settings, backend: StagedBackend, clock: StageClock
    ) -> StagedSurroundings:
        infrastructure = _StagedInfrastructure(settings, backend, clock)
        infrastructure.own = self.own
        infrastructure.errors = self.errors
        return infrastructure

    def _create_outbox(self, engine: AsyncEngine, publisher: Publisher, clock: StageClock) -> StagedOutbox:
        if self.rows is None:
            return super()._create_outbox(engine, publisher, clock)
        return _Outbox(engine, self.app.settings, publisher, clock, self.rows)


# --- transactions --------------------------------------------------------------------------------------------------


class OwnInfrastructure(Infrastructure):
    """Infrastructure whose handlers and transaction blocks use the database `own`."""

    uses_application_engines = False  # the test may have another
    own: OwnDatabase | None = None

    def adapt_databases(self, databases: Databases) -> Databases:
        return _Databases(databases, self.own)


class _StagedInfrastructure(OwnInfrastructure, StagedSurroundings):
    keeps_database = True
    errors: list[tuple[Delivery, Exception]]

    def registry_for_worker(self, registry: Registry) -> Registry:
        lock = asyncio.Lock()

        async def run_alone(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
            async with lock:  # handlers share the test's thread, and possibly its connection
                try:
                    await call_next()
                except Exception as error:
                    self.errors.append((delivery, error))
                    raise

        staged = super().registry_for_worker(registry)
        staged.middleware = [run_alone, *staged.middleware]
        return staged


class _Databases(SingleDatabase):
    def __init__(self, configured: Databases, own: OwnDatabase | None) -> None:
        vars(self).update(vars(configured))
        self._own = own

    def inbox_guards(self, guard: EffectGuard) -> Mapping[str | None, TransactionGuard]:
        return {}  # background checks must not use the test's connection, or take its rollback for a data loss

    @asynccontextmanager
    async def _open_database(self, feature: str) -> AsyncIterator[Database]:
        if self._own is None:
            raise ConfigurationError(NO_DATABASE)

        pools = _Pools(self._own, self.settings.database_pool_size, self.setup)
        await pools.close()  # it then keeps no connections, which a test client would use in another event loop
        yield pools


class _Pools(Database):
    def __init__(self, own: OwnDatabase, pool_size: int, setup: TransactionSetup) -> None:
        super().__init__(own.url, pool_size=pool_size, setup=setup if own.shared is None else replace(setup, hooks={}))
        self._own = own

    async def session_engine(self) -> AsyncEngine:
        shared = self._own.shared
        return await super().session_engine() if shared is None else shared.async_engine

    def sync_engine(self) -> Engine:
        return super().sync_engine() if SESSION_CONNECTION in self._hooks else self._own.engine

    async def native_source(self, connection_class: str) -> NativeSource:
        if self._own.shared is not None:
            raise ConfigurationError(
                f"{connection_class} is a connection of its own, so it cannot join the test's transaction; give the "
                "test harness an engine, and let the tests commit"
            )
        return await super().native_source(connection_class)


# --- the relay -----------------------------------------------------------------------------------------------------


class _Outbox(StagedOutbox):
    """Relays the test's rows, for which it is also the relay's store. The base class adds and relays scheduled runs."""

    def __init__(
        self, engine: AsyncEngine, settings: Settings, publisher: Publisher, clock: StageClock, rows: NewRows
    ) -> None:
        super().__init__(engine, settings, publisher, clock)
        self._rows = rows
        self._due: dict[tuple[object, ...], float] = {}

    @property
    def next_later(self) -> float | None:
        return min((due for due in self._due.values() if due > self._clock.now()), default=None)

    async def send(self, registry: Registry) -> bool:
        return await self._send_batch(self) or (bool(registry.schedules) and await super().send(registry))

    async def claim(self, relay: str, *, limit: int, **_: Any) -> Sequence[OutboxRow]:
        return await _in_test_thread(lambda: self._take_due(limit))

    def _take_due(self, limit: int) -> Sequence[OutboxRow]:
        tables = self._rows.tables
        now = self._clock.now()

        # The clock advances only after a call of this method, so an unknown row was added at the current time
        delayed = self._rows.messages(tables.later)
        self._due = {_key(row): self._due.get(_key(row), now + delay) for row, delay in delayed}

        table = tables.message
        rows = [row for row, _ in self._rows.messages(table)]
        if not rows:
            table = tables.later
            rows = [row for row, _ in delayed if self._due[_key(row)] <= now]
            rows.sort(key=lambda row: round(self._due[_key(row)], 3))

        # Removed before they are sent, because from then on a handler may be using the connection
        if rows := rows[:limit]:
            self._rows.remove_sent(table, rows)
        return rows

    async def settle(self, relay: str, **_: Any) -> None:
        return

    async def clean(self, *, limit: int) -> int:
        return 0


def _key(row: OutboxRow) -> tuple[object, ...]:
    return row.position, row.message.time


def _in_test_thread[T](function: Callable[[], T]) -> Awaitable[T]:
    return asyncio.get_running_loop().run_in_executor(executor_of_test.get(), function)
