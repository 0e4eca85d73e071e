"""The reliamq application of a Django project. It uses Django's database, transactions and migrations."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio.to_thread
from django.db import connections

from reliamq.app import Reliamq
from reliamq.django.audit import audit_connection
from reliamq.django.configuration import Configuration
from reliamq.django.connections import pool_size_of, with_fresh_connections
from reliamq.django.database_url import database_url
from reliamq.django.guard import open_guard
from reliamq.django.reuse import reusing_connections
from reliamq.django.tables import check_migrated
from reliamq.handlers import Effects
from reliamq.handlers.functions import label_of
from reliamq.parts._acceptance import apply_acceptance
from reliamq.settings import Settings
from reliamq.spi import EffectGuard, Finding, HandlerSignatureError
from reliamq.stores import require_database

if TYPE_CHECKING:
    from reliamq.sagas.runner import CurrentTransaction

__all__ = ["DjangoReliamq"]

NO_ASYNC_TRANSACTION = (
    'is an async def with effects="transaction", but transaction.atomic() does not work in async code, so its queries '
    "would not commit together with the processed id; make it a plain def"
)


class DjangoReliamq(Reliamq):
    """The class of `reliamq.django.app`: a `reliamq.Reliamq` with the following differences.

    Stale database connections are closed before and after each handler call. A handler with `effects="transaction"`
    gets no session, but runs inside `transaction.atomic()`. It must be a plain `def`; registering an `async def` raises
    `HandlerSignatureError`.

    Attributes:
        alias: The alias in `DATABASES` of the database that holds reliamq's tables.
        modules: The modules that are imported from each installed app.
    """

    _custom_guard_has_inbox = True

    def __init__(self, configuration: Configuration) -> None:
        self.alias = configuration.alias
        self.modules = configuration.modules
        self._reuses_connections = configuration.reuse_connections
        super().__init__(configuration.settings, transactions=self._open_guard)
        self._serves_requests = True
        self._handler_factory.wrappers.append(_adapt_handler)

    @property
    def settings(self) -> Settings:
        """The settings, with the database that Django currently uses. During tests, that is the test database."""
        infrastructure = self._infrastructure
        if infrastructure.keeps_database:
            return infrastructure.settings

        if (url := database_url(connections[self.alias])) != infrastructure.settings.database:
            infrastructure.settings = infrastructure.settings.model_copy(update={"database": url})
        return infrastructure.settings

    @settings.setter
    def settings(self, settings: Settings) -> None:
        self._infrastructure.settings = settings

    @property
    def _has_read_settings(self) -> bool:
        return True

    async def create_tables(self, *, tenant: str | None = None) -> None:
        """Check that the migrations have created the required tables.

        Raises:
            ConfigurationError: A required table is missing. Run `manage.py migrate`.
        """
        database = require_database(self.settings, "a table")
        tables = self.settings.tables
        if not self._infrastructure.keeps_database:
            await check_migrated(database, tables, self.alias, self._features.tables(tables))
        await super().create_tables(tenant=tenant)  # validates them, and creates newer tables if permitted

    async def run_worker(
        self, stop: anyio.Event, *, groups: Collection[str] = (), topics: Collection[str] = ()
    ) -> None:
        """Run `reliamq.Reliamq.run_worker`. Meanwhile, its handlers may reuse connections to PostgreSQL."""
        with reusing_connections(self.settings.database_pool_size) if self._reuses_connections else nullcontext():
            await super().run_worker(stop, groups=groups, topics=topics)

    async def audit(self) -> Sequence[Finding]:
        """Run `reliamq.Reliamq.audit`, and also check the durability of Django's own SQLite connections."""
        findings = [*await super().audit(), *await anyio.to_thread.run_sync(audit_connection, self.alias)]
        return apply_acceptance(findings, self.settings.accepted_findings)

    def _framework_pool_size(self) -> int | None:
        return pool_size_of(connections[self.alias])

    def _saga_transaction(self) -> CurrentTransaction:
        from reliamq.django.sagas import current_transaction

        return partial(current_transaction, self.alias)

    def _create_test_database(self) -> Any:
        from reliamq.django._testing import DjangoDatabase  # it needs pytest

        return DjangoDatabase(self.alias)

    def _open_guard(self) -> AbstractAsyncContextManager[EffectGuard]:
        max_timeout = max(handler.timeout for handler in self.handlers if handler.effects == "transaction")
        return open_guard(self.settings, self.alias, max_timeout)


def _adapt_handler(function: Callable[..., Any], effects: Effects) -> Callable[..., Any]:
    if effects != "transaction":
        return with_fresh_connections(function)
    if inspect.iscoroutinefunction(function):
        raise HandlerSignatureError(label_of(function), None, NO_ASYNC_TRANSACTION)
    return function  # the guard closes stale connections itself, outside of the transaction
