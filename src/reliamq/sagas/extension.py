"""Connects sagas to the application."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from sqlalchemy import Table

from reliamq.extensions import AppContext, DatabaseGauges, Extension, WorkerContext
from reliamq.handlers import Handler
from reliamq.handlers.backoff import DEFAULT_RETRY
from reliamq.handlers.options import DEFAULT_CONCURRENCY, DEFAULT_TIMEOUT
from reliamq.maintenance import Job
from reliamq.monitoring import Status
from reliamq.runtime.text import describe_duration
from reliamq.sagas.cleaning import delete_expired
from reliamq.sagas.queries import SagaQueries
from reliamq.sagas.records import InstanceRecord
from reliamq.sagas.runner import CurrentTransaction, SagaRunner, handler_functions
from reliamq.sagas.saga import Saga
from reliamq.sagas.status import add_saga_status, saga_gauges
from reliamq.sagas.storage import check_writable, read_instance
from reliamq.sagas.tables import saga_tables
from reliamq.settings import Settings, TableSettings
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.stores import Databases

__all__ = ["SagaExtension"]

DEFAULT_RETENTION = timedelta(days=30)


class SagaExtension(Extension):
    """Registers the handlers of sagas, creates their tables, reads their instances and deletes the expired ones.

    Args:
        app: The application.
        current_transaction: None if its handlers get a SQLAlchemy session.

    Attributes:
        by_name: The application's sagas.
    """

    def __init__(self, app: AppContext, current_transaction: CurrentTransaction | None) -> None:
        self._app = app
        self._current_transaction = current_transaction
        self._runners: dict[str, SagaRunner] = {}
        self.by_name: dict[str, Saga[Any]] = {}

    def add(self, saga: Saga[Any]) -> None:
        """Register a saga with its handlers and its topics. See `reliamq.Reliamq.include_saga`."""
        self._check(saga)

        for handler in self._create_handlers(saga):
            self._app.add_handler(handler)

        saga._definition.app_topics = self._app.topics
        saga._read = partial(self._read, saga.name)
        self.by_name[saga.name] = saga

    def _check(self, saga: Saga[Any]) -> None:
        need(isinstance(saga, Saga), "include_saga: saga", "a Saga", saga)
        definition = saga._definition

        if saga._read is not None:
            raise ConfigurationError(f"saga '{saga.name}' is already included; a saga belongs to one application")
        if definition.group in self._app.topics:
            raise ConfigurationError(f"there is already a saga or a topic '{definition.group}'; choose another name")
        if not any("start" in route.functions for route in definition.routes.values()):
            raise ConfigurationError(
                f"saga '{saga.name}' could never start; add a function with the decorator @….start before include_saga"
            )

    def _create_handlers(self, saga: Saga[Any]) -> Sequence[Handler]:
        definition = saga._definition
        functions = handler_functions(definition, partial(self._runner, saga), self._current_transaction)

        handlers = []
        for topic, function in functions:
            handler = self._app.handler_factory.create(
                function,
                topic=topic,
                group=definition.group,
                effects="transaction",
                concurrency=saga._concurrency or DEFAULT_CONCURRENCY,
                timeout=DEFAULT_TIMEOUT,
                retry=saga._retry or DEFAULT_RETRY,
                provided=(),
            )
            handlers.append(replace(handler, _is_sensitive=saga.sensitive))
        return handlers

    def _runner(self, saga: Saga[Any]) -> SagaRunner:
        return self._runners[saga.name]

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        return saga_tables(settings).metadata.sorted_tables

    def internal_topics(self) -> Collection[str]:
        return [saga._definition.timeout_topic.name for saga in self.by_name.values()]

    def check_settings(self, settings: Settings) -> None:
        for saga in self.by_name.values():
            _retention_of(saga, settings)

    async def check_tables(self, databases: Databases) -> None:
        """Raise NotPermitted if the database user may not write the tables of sagas."""
        for engine in await databases.startup_engines():
            if engine.dialect.name != "sqlite":
                await check_writable(engine, saga_tables(databases.settings.tables))

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[object]:
        for saga in self.sagas_of(worker):
            self._runners[saga.name] = SagaRunner(saga._definition, worker.settings, worker.clock, worker.losses)
        return nullcontext()

    def worker_jobs(self, worker: WorkerContext) -> Iterator[Job]:
        if retentions := {saga.name: _retention_of(saga, worker.settings) for saga in self.sagas_of(worker)}:
            yield Job("saga-cleaning", partial(delete_expired, retentions, worker.clock), every=300, initial_delay=10)

    def sagas_of(self, worker: WorkerContext) -> Sequence[Saga[Any]]:
        """Return the sagas that a worker runs."""
        return [saga for saga in self.by_name.values() if worker.runs_group(saga._definition.group)]

    async def status(self, status: Status, databases: Databases) -> Status:
        return await add_saga_status(status, self._queries(databases.settings), databases)

    def gauges(self, settings: Settings) -> Sequence[DatabaseGauges]:
        return [saga_gauges(self._queries(settings))]

    def _queries(self, settings: Settings) -> SagaQueries:
        return SagaQueries(self.by_name.values(), settings.tables)

    async def _read(self, name: str, saga_id: str, tenant: str | None) -> InstanceRecord | None:
        async with self._app.borrow_databases() as databases:
            databases.check_tenant(f"saga '{name}': load: tenant", tenant)
            databases.require(f"saga '{name}'")

            source = await databases.for_transaction(tenant)
            tables = saga_tables(databases.settings.tables)
            return await read_instance(await source.session_engine(), tables, name, saga_id)


def _retention_of(saga: Saga[Any], settings: Settings) -> timedelta:
    """Return how long a saga's completed instances are kept. Raises ConfigurationError if that is too short (G7)."""
    window = settings.worker.processed_window
    if saga._retention is None:
        return max(DEFAULT_RETENTION, window)

    if saga._retention < window:
        raise ConfigurationError(
            f"saga '{saga.name}': retention is {describe_duration(saga._retention)}, but messages may be redelivered "
            f"or replayed for {describe_duration(window)} (worker.processed_window), and could then start a completed "
            "instance again; raise retention to at least that"
        )
    return saga._retention
