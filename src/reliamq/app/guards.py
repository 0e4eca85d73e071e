"""Opens the idempotency guards that an application's handlers need."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

import anyio

from reliamq.app.session_setup import check_sessions, warn_of_sessions
from reliamq.handlers import Handler
from reliamq.handlers.connections import connection_name
from reliamq.handlers.handler import CALL_GUARD, call_of, connection_class_of, separate_sessions_of
from reliamq.handlers.repeatable import THREADS, RepeatableGuard
from reliamq.maintenance import Job, MaintenanceRunner
from reliamq.runtime.text import describe_duration
from reliamq.settings import Settings
from reliamq.settings.durations import TEN_YEARS, as_setting
from reliamq.spi import ConfigurationError, EffectGuard, IdempotencyStore
from reliamq.stores import Databases, require_database
from reliamq.stores.leases import open_lease_store, require_lease_store
from reliamq.stores.rate_limits import check_rate_limits
from reliamq.telemetry import otel

if TYPE_CHECKING:  # reliamq.idempotency loads SQLAlchemy, which an application without a store does not need
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine


__all__ = ["Guards"]

logger = logging.getLogger("reliamq.idempotency")

IDLE_MARGIN = timedelta(seconds=90)
"""How much longer than a handler's timeout its transaction may be idle before PostgreSQL ends it."""
THREAD_IDLE_MARGIN = timedelta(minutes=15)
"""The margin for threads, which keep running after their timeout and may still commit."""
MAX_IDLE_TIMEOUT = timedelta(days=20)
"""Keeps the idle timeout below PostgreSQL's maximum."""
CLEANING_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Guards:
    """Selects, validates and opens the guard for each value of `effects`.

    Attributes:
        settings: The application's settings.
        handlers: Its handlers.
        databases: Its databases.
        lease_store: The user's replacement for the configured lease store, or None.
        transactions: Opens the user's replacement for the SQLAlchemy inbox, or None.
        has_inbox: Whether transactional handlers write to `reliamq_processed`. A user's own guard may not.
    """

    settings: Settings
    handlers: Sequence[Handler]
    databases: Databases
    lease_store: IdempotencyStore | None
    transactions: Callable[[], AbstractAsyncContextManager[EffectGuard]] | None
    has_inbox: bool

    def check(self) -> None:
        """Raise ConfigurationError if a store that the handlers need is missing, or processed ids expire too early."""
        check_rate_limits(self.settings, self.handlers)
        self._check_native_connections()
        if self.transactions is None:
            check_sessions(self.databases, self.handlers)

        effects = {handler.effects for handler in self.handlers}
        if "transaction" in effects and self.transactions is None and not self.databases.has_outbox:
            require_database(self.settings, 'effects="transaction"')
        if "lease" in effects and self.lease_store is None:
            require_lease_store(self.settings, 'effects="lease"')
        if self._has_calls and self.lease_store is None:
            require_lease_store(self.settings, "the lease of a handler with call=")

        retry_periods = [handler.retry.longest() for handler in self.handlers if handler.effects != "repeatable"]
        if retry_periods:
            self._check_processed_window(max(retry_periods))

    @asynccontextmanager
    async def open(self, maintenance: MaintenanceRunner) -> AsyncIterator[Mapping[str, EffectGuard]]:
        """Yield the guards by `guard_name`, and delete expired processed ids in the background (I5)."""
        self.check()
        self._warn_of_provided_connections()
        warn_of_sessions(self.databases.setup.factories, self.handlers)
        await self.databases.verify_application_engines()

        effects = {handler.effects for handler in self.handlers}
        guards: dict[str, EffectGuard] = {"repeatable": RepeatableGuard()}
        if effects == {"repeatable"}:
            yield guards
            return

        from reliamq.app.cleaning import clean_inboxes, clean_lease_store, clean_lease_table, require_write_access
        from reliamq.idempotency import LeaseGuard, SqlLeaseStore, TransactionGuard
        from reliamq.idempotency.call_lease import CallLeaseGuard

        async with AsyncExitStack() as stack:
            jobs: list[Job] = []
            to_check: list[TransactionGuard | SqlLeaseStore] = []

            if "transaction" in effects and self.transactions is not None:
                guards["transaction"] = await stack.enter_async_context(self.transactions())
            elif "transaction" in effects:
                guards |= await stack.enter_async_context(self._open_inbox())

            if "transaction" in effects and self.has_inbox:
                jobs.append(Job("inbox-cleaning", clean_inboxes, every=CLEANING_SECONDS))
                if not self.databases.has_tenants:  # one tenant must not stop the worker
                    to_check.extend(self.databases.inbox_guards(guards["transaction"]).values())

            lease_guards: dict[str, type[LeaseGuard]] = {"lease": LeaseGuard} if "lease" in effects else {}
            if self._has_calls:
                lease_guards[CALL_GUARD] = CallLeaseGuard

            if lease_guards:
                store = self.lease_store or await stack.enter_async_context(open_lease_store(self.settings))
                worker = self.settings.worker
                for name, guard_class in lease_guards.items():
                    leases = guard_class(store, lease=worker.lease, keep=worker.processed_window, threads=THREADS)
                    guards[name] = self.databases.scope_leases(await stack.enter_async_context(leases))

                clean_leases = clean_lease_table if self._has_leases_in_database else partial(clean_lease_store, store)
                jobs.append(Job("lease-cleaning", clean_leases, every=CLEANING_SECONDS))
                if isinstance(store, SqlLeaseStore):
                    to_check.append(store)

            tasks = await stack.enter_async_context(anyio.create_task_group())
            stack.callback(tasks.cancel_scope.cancel)
            with otel.quiet():
                for checked in to_check:
                    tasks.start_soon(require_write_access, checked)

            async with maintenance.running(jobs):
                yield guards

    def use_a_database(self, handlers: Iterable[Handler]) -> bool:
        """Return whether any of these handlers keeps processed ids or leases in one of the application's databases."""
        effects = {handler.effects for handler in handlers}
        return "transaction" in effects or ("lease" in effects and self._has_leases_in_database)

    def need_main_database(self, handlers: Iterable[Handler]) -> bool:
        """Return whether any of these handlers cannot run without the database in the settings."""
        needs = {
            "transaction": self.databases.is_in_main_database,  # a tenant with its own database must not wait for it
            "lease": self._has_leases_in_database,
            "repeatable": False,
        }
        return any(
            needs[handler.effects] or (needs["lease"] and call_of(handler) is not None) or handler.rate is not None
            for handler in handlers
        )

    @property
    def _has_calls(self) -> bool:
        return any(call_of(handler) is not None for handler in self.handlers)

    @property
    def _has_leases_in_database(self) -> bool:
        return self.lease_store is None and self.settings.leases is None

    @property
    def _connection_classes(self) -> set[str]:
        return {name for handler in self.handlers if (name := connection_class_of(handler)) is not None}

    def _check_native_connections(self) -> None:
        for handler in self.handlers:
            if (name := connection_class_of(handler)) is None:
                continue

            subject = f"handler {handler.name}, which takes {name},"
            if self.transactions is not None:
                raise ConfigurationError(f"{subject} needs reliamq's own transactions; remove transactions=")
            if self.settings.database is not None:
                from reliamq.database.native import require_postgresql

                require_postgresql(self.settings.database, subject)

    def _warn_of_provided_connections(self) -> None:
        for handler in self.handlers:
            names = [name for name, kind in handler.provided if connection_name(kind) is not None]
            names += separate_sessions_of(handler)
            if names and handler.effects == "transaction" and self.transactions is None:
                logger.warning(
                    "parameter '%s' of handler %s gets the connection from app.provide, which is outside the handler's "
                    "transaction, so its writes can take effect twice; remove that provide to get reliamq's connection",
                    names[0],
                    handler.name,
                )

    def _check_processed_window(self, retry_period: timedelta) -> None:
        # A message can come back as a retry, as a replayed dead letter (I5), or as a replayed outbox row (O7)
        worker = self.settings.worker
        keep = self.settings.outbox.keep
        needed = keep + retry_period + worker.replay_horizon
        if worker.processed_window >= needed:
            return

        resending = f"sent rows may be sent again for {describe_duration(keep)} (outbox.keep), " if keep else ""
        fix = f"Remove the setting, so that it is derived, or set it to at least {as_setting(needed)}"
        if needed > TEN_YEARS:
            fix = "Shorten these periods, because the window cannot exceed ten years"

        raise ConfigurationError(
            f"worker.processed_window is {describe_duration(worker.processed_window)}, but {resending}retries may take "
            f"{describe_duration(retry_period)} and dead letters may be replayed for "
            f"{describe_duration(worker.replay_horizon)} after that: a message could take effect twice. {fix}"
        )

    def _open_inbox(self) -> AbstractAsyncContextManager[Mapping[str, EffectGuard]]:
        from reliamq.idempotency import TransactionGuard
        from reliamq.idempotency.inbox import limit_late_threads, use_session_factories

        handlers = [handler for handler in self.handlers if handler.effects == "transaction"]
        in_threads = any(not handler.is_async for handler in handlers)
        timeout = min(max(handler.timeout for handler in handlers), MAX_IDLE_TIMEOUT)

        def create_guard(engine: AsyncEngine | None, sync_engine: Engine | None) -> TransactionGuard:
            guard = TransactionGuard(
                engine,
                sync_engine,
                keep=self.settings.worker.processed_window,
                threads=max(THREADS, self.settings.database_pool_size),
                wait=self.settings.worker.lease,
                idle=timeout + (THREAD_IDLE_MARGIN if in_threads else IDLE_MARGIN),
                tables=self.settings.tables,
            )
            use_session_factories(guard, self.databases.setup.factories)
            if in_threads:
                limit_late_threads(guard, timeout)
            return guard

        return self.databases.open_inbox(
            create_guard, in_threads=in_threads, connection_classes=self._connection_classes
        )
