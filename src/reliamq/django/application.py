"""The application of a Django project.  Django has its database, its transactions and its migrations."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from typing import Any, ParamSpec, TypeVar

import anyio.to_thread
from django.db import connections

from reliamq.app import Reliamq
from reliamq.app.application import DEFAULT_TIMEOUT
from reliamq.app.leases import database_of
from reliamq.django.audit import audit_connection
from reliamq.django.configuration import Configuration
from reliamq.django.connections import with_fresh_connections
from reliamq.django.database_url import database_url
from reliamq.django.guard import open_guard
from reliamq.django.tables import check_migrated
from reliamq.handlers import Backoff, Batch, Effects
from reliamq.handlers.functions import label_of
from reliamq.settings import Settings
from reliamq.spi import EffectGuard, Finding, HandlerSignatureError
from reliamq.topics import Topic

__all__ = ["DjangoReliamq"]

P = ParamSpec("P")
R = TypeVar("R")
NO_ASYNC_TRANSACTION = (
    'is an async def with effects="transaction", but transaction.atomic() does not work in async code, so its queries '
    "would not commit together with the processed id; make it a plain def"
)


class DjangoReliamq(Reliamq):
    """The class of ``reliamq.django.app``.  It is a :class:`reliamq.Reliamq`, with the differences below.

    alias: the entry of ``DATABASES`` that has reliamq's tables.  modules: those to import from each installed app.
    """

    _settings: Settings

    def __init__(self, configuration: Configuration) -> None:
        self.alias, self.modules = configuration.alias, configuration.modules
        self._longest_transaction = timedelta(0)
        super().__init__(configuration.settings, transactions=self._open_guard)

    @property
    def settings(self) -> Settings:
        """The settings, with the database that Django uses now: while tests run, that is the test database."""
        if (url := database_url(connections[self.alias])) != self._settings.database:
            self._settings = self._settings.model_copy(update={"database": url})
        return self._settings

    @settings.setter
    def settings(self, settings: Settings) -> None:
        self._settings = settings

    def handler(
        self,
        topic: Topic[Any],
        *,
        group: str,
        effects: Effects,
        concurrency: int = 16,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        batch: Batch | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Register a handler as :meth:`reliamq.Reliamq.handler` does.  Stale connections are closed around each call.

        With ``effects="transaction"`` the handler gets no session, but runs inside ``transaction.atomic()``.
        Raises HandlerSignatureError also if such a handler is an ``async def``.
        """
        options: dict[str, Any] = {"concurrency": concurrency, "timeout": timeout, "retry": retry, "batch": batch}
        add = super().handler(topic, group=group, effects=effects, **options)

        def register(function: Callable[P, R]) -> Callable[P, R]:
            label = label_of(function)
            if effects != "transaction":
                add(with_fresh_connections(function))
            elif inspect.iscoroutinefunction(function):
                raise HandlerSignatureError(label, None, NO_ASYNC_TRANSACTION)
            else:
                add(function)  # the guard closes connections, outside of the transaction
                self._longest_transaction = max(self._longest_transaction, timeout)
            return function

        return register

    async def create_tables(self, *, tenant: str | None = None) -> None:
        """Create no table, because ``manage.py migrate`` does that.  Raises ConfigurationError if one is missing."""
        await check_migrated(database_of(self.settings, "a table"), self.settings.tables, self.alias)
        await super().create_tables(tenant=tenant)  # with all tables there, it checks their columns and indexes

    async def audit(self) -> Sequence[Finding]:
        """Audit as :meth:`reliamq.Reliamq.audit` does, and also how Django's connections write to SQLite."""
        return [*await super().audit(), *await anyio.to_thread.run_sync(audit_connection, self.alias)]

    def _open_guard(self) -> AbstractAsyncContextManager[EffectGuard]:
        return open_guard(self.settings, self.alias, self._longest_transaction)
