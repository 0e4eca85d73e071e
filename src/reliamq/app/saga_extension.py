"""Connects sagas to the application. It is imported with the first saga, because it loads SQLAlchemy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from sqlalchemy import Table

from reliamq.app.extensions import Extension, WorkerContext
from reliamq.app.options import DEFAULT_CONCURRENCY, DEFAULT_TIMEOUT
from reliamq.app.registry import Registry
from reliamq.app.transactions import Sessions
from reliamq.brokers import Brokers
from reliamq.handlers import Backoff, Handler
from reliamq.handlers.handler import HandlerFactory
from reliamq.sagas import Saga
from reliamq.sagas.cleaning import cleaning
from reliamq.sagas.records import InstanceRecord
from reliamq.sagas.runner import CurrentTransaction, SagaRunner, handler_functions
from reliamq.sagas.storage import check_writable, read_instance
from reliamq.sagas.tables import saga_tables
from reliamq.settings import Settings, TableSettings
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.stores import Databases, require_database
from reliamq.topics import Topic

__all__ = ["SagaExtension"]

DEFAULT_RETENTION = timedelta(days=30)


class SagaExtension(Extension):
    """Registers the handlers of sagas, creates their tables, reads their instances and deletes the expired ones.

    Args:
        registry: The application's declarations.
        create_databases: Returns a new `Databases` of the application.
        get_sessions: Returns its sessions, or None while it is closed.
        current_transaction: None if its handlers get a SQLAlchemy session.
    """

    def __init__(
        self,
        registry: Registry,
        create_databases: Callable[[], Databases],
        get_sessions: Callable[[], Sessions | None],
        current_transaction: CurrentTransaction | None,
    ) -> None:
        self._registry = registry
        self._create_databases = create_databases
        self._get_sessions = get_sessions
        self._current_transaction = current_transaction
        self._runners: dict[str, SagaRunner] = {}

    def add(self, saga: Saga[Any], factory: HandlerFactory, include: Callable[[Topic[Any]], None]) -> None:
        """Register a saga with its handlers, and pass its topics to `include`. See `reliamq.Reliamq.include_saga`."""
        self._check(saga)
        definition = saga._definition

        for handler in self._create_handlers(saga, factory):
            include(handler.topic)
            self._registry.add(handler)

        definition.app_topics = self._registry.topics
        saga._read = partial(self._read, saga.name)
        self._registry.sagas[saga.name] = saga

    def _check(self, saga: Saga[Any]) -> None:
        need(isinstance(saga, Saga), "include_saga: saga", "a Saga", saga)
        definition = saga._definition

        if saga._read is not None:
            raise ConfigurationError(f"saga '{saga.name}' is already included; a saga belongs to one application")
        if definition.group in self._registry.topics:
            raise ConfigurationError(f"there is already a saga or a topic '{definition.group}'; choose another name")
        if not any("start" in route.functions for route in definition.routes.values()):
            raise ConfigurationError(
                f"saga '{saga.name}' could never start; add a function with the decorator @….start before include_saga"
            )

    def _create_handlers(self, saga: Saga[Any], factory: HandlerFactory) -> Sequence[Handler]:
        definition = saga._definition
        functions = handler_functions(definition, partial(self._runner, saga), self._current_transaction)

        handlers = []
        for topic, function in functions:
            handler = factory.create(
                function,
                topic=topic,
                group=definition.group,
                effects="transaction",
                concurrency=saga._concurrency or DEFAULT_CONCURRENCY,
                timeout=DEFAULT_TIMEOUT,
                retry=saga._retry or Backoff(),
                provided=(),
            )
            handlers.append(replace(handler, _is_sensitive=saga.sensitive))
        return handlers

    def _runner(self, saga: Saga[Any]) -> SagaRunner:
        return self._runners[saga.name]

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        return saga_tables(settings).metadata.sorted_tables if self._registry.sagas else ()

    async def opened(self, brokers: Brokers, databases: Databases) -> None:
        for saga in self._registry.sagas.values():
            _retention_of(saga, databases.settings)

        if self._registry.sagas and not databases.has_tenants:  # one tenant's permissions must not stop the others
            engine = await databases.engine(None)
            if engine.dialect.name != "sqlite":
                await check_writable(engine, saga_tables(databases.settings.tables))

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[object]:
        sagas = [saga for saga in self._registry.sagas.values() if saga._definition.group in worker.pause_states]
        if not sagas:
            return nullcontext()

        clock = worker.environment.clock
        for saga in sagas:
            self._runners[saga.name] = SagaRunner(saga._definition, worker.settings, clock)

        retentions = {saga.name: _retention_of(saga, worker.settings) for saga in sagas}
        return cleaning(retentions, worker.databases, clock)

    async def _read(self, name: str, saga_id: str, tenant: str | None) -> InstanceRecord | None:
        sessions = self._get_sessions()
        if sessions is not None and sessions.loop is asyncio.get_running_loop():
            return await _read_from(sessions.databases, name, saga_id, tenant)

        async with self._create_databases() as databases:
            return await _read_from(databases, name, saga_id, tenant)


async def _read_from(databases: Databases, name: str, saga_id: str, tenant: str | None) -> InstanceRecord | None:
    what = f"saga '{name}': load: tenant"
    if databases.has_tenants:
        need(isinstance(tenant, str), what, "a name, because each tenant has its own instances", tenant)
    else:
        need(tenant is None, what, "None, because the application has no tenants", tenant)
        require_database(databases.settings, f"saga '{name}'")

    source = await databases.for_transaction(tenant)
    return await read_instance(await source.session_engine(), saga_tables(databases.settings.tables), name, saga_id)


def _retention_of(saga: Saga[Any], settings: Settings) -> timedelta:
    """Return how long a saga's completed instances are kept. Raises ConfigurationError if that is too short (G7)."""
    window = settings.worker.processed_window
    if saga._retention is None:
        return max(DEFAULT_RETENTION, window)

    if saga._retention < window:
        raise ConfigurationError(
            f"saga '{saga.name}': retention is {saga._retention}, but messages may be redelivered or replayed for "
            f"{window} (worker.processed_window), and could then start a completed instance again; raise retention to "
            "at least that"
        )
    return saga._retention
