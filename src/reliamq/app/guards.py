"""Opens the guards, which keep effects from happening twice.  Only guards that the handlers need are opened."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

import anyio

from reliamq.handlers import Handler
from reliamq.handlers.repeatable import RepeatableGuard
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectGuard, IdempotencyStore
from reliamq.stores.leases import check_place, database_of, open_lease_store
from reliamq.stores.rate_limits import check_rates
from reliamq.telemetry import otel
from reliamq.tenancy.listing import Tenants

if TYPE_CHECKING:  # reliamq.idempotency loads SQLAlchemy, which an application without a store does not need
    from reliamq.idempotency import TransactionGuard
    from reliamq.idempotency.cleaning import Cleanable
    from reliamq.tenancy.directory import TenantDirectory
    from reliamq.tenancy.guards import TenantTransactions

__all__ = ["OwnStores", "check_effects", "open_guards"]

PATIENCE, FOR_THREADS, LONGEST_IDLE = timedelta(seconds=90), timedelta(minutes=15), timedelta(days=20)
"""How much longer than a handler its transaction may stand still on PostgreSQL, and the most that can be set there.
Threads have more time, because they run on after their timeout and may still commit.
"""
CLEAN_EVERY = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class OwnStores:
    """Holds the stores that the user has given in place of those that the settings name; see `Reliamq`."""

    leases: IdempotencyStore | None = None
    transactions: Callable[[], AbstractAsyncContextManager[EffectGuard]] | None = None
    tenants: Tenants | None = None


def check_effects(settings: Settings, handlers: Sequence[Handler], own: OwnStores) -> None:
    """Raise ConfigurationError if the settings name no store for the handlers, or keep processed ids too briefly."""
    check_rates(settings, handlers, has_tenants=own.tenants is not None)
    longest = [handler.retry.longest() for handler in handlers if handler.effects != "repeatable"]
    if not longest:
        return
    from reliamq.idempotency import check_window

    effects = {handler.effects for handler in handlers}
    if "transaction" in effects and own.transactions is None and own.tenants is None:
        database_of(settings, 'effects="transaction"')
    if "lease" in effects and own.leases is None:
        check_place(settings, 'effects="lease"')
    # A message can come again by a retry, as a replayed dead letter (I5), or as a sent row that is replayed (O7)
    worker, keep = settings.worker, settings.outbox.keep
    check_window(worker.processed_window, max(longest), worker.replay_horizon)
    needed = keep + max(longest) + worker.replay_horizon
    if keep and worker.processed_window < needed:
        raise ConfigurationError(
            f"worker.processed_window is {worker.processed_window}, but sent rows may be sent again for {keep} "
            f"(outbox.keep), their retries may take {max(longest)} and dead letters may be replayed for "
            f"{worker.replay_horizon} after that: a message could take effect twice. Set it to at least {needed}, or "
            "keep sent rows for less"
        )


@asynccontextmanager
async def open_guards(
    settings: Settings, handlers: Sequence[Handler], own: OwnStores, sites: TenantDirectory | None = None
) -> AsyncIterator[Mapping[str, EffectGuard]]:
    """Open the guards that the handlers need, and yield a mapping from their values of `effects` to the guards.

    sites: those of the tenants, if the application has tenants.
    """
    check_effects(settings, handlers, own)
    effects = {handler.effects for handler in handlers}
    guards: dict[str, EffectGuard] = {"repeatable": RepeatableGuard()}
    async with AsyncExitStack() as stack:
        if effects == {"repeatable"}:
            yield guards
            return
        from reliamq.idempotency import LeaseGuard, run_cleaning
        from reliamq.tenancy.guards import TenantLeases

        marked: list[Cleanable] = []
        if "transaction" in effects and own.transactions is not None:
            guards["transaction"] = await stack.enter_async_context(own.transactions())
        elif "transaction" in effects:
            guards["transaction"] = guard = await _transaction_guard(settings, handlers, sites, stack)
            marked.append(guard)
        if "lease" in effects:
            store = own.leases or await stack.enter_async_context(open_lease_store(settings))
            worker = settings.worker
            lease_guard = LeaseGuard(store, lease=worker.lease, keep=worker.processed_window)
            leases = await stack.enter_async_context(lease_guard)
            guards["lease"] = leases if sites is None else TenantLeases(leases)
            marked.append(store)
        tasks = await stack.enter_async_context(anyio.create_task_group())
        stack.callback(tasks.cancel_scope.cancel)
        with otel.quiet():  # it removes processed ids that were kept long enough (I5)
            tasks.start_soon(partial(run_cleaning, marked, every=CLEAN_EVERY, stop=anyio.Event()))
        yield guards


async def _transaction_guard(
    settings: Settings, handlers: Sequence[Handler], sites: TenantDirectory | None, stack: AsyncExitStack
) -> TransactionGuard | TenantTransactions:
    from reliamq.database import open_engine, open_sync_engine
    from reliamq.idempotency import TransactionGuard
    from reliamq.tenancy.guards import TenantTransactions

    in_threads = any(handler.effects == "transaction" and not handler.is_async for handler in handlers)
    longest = max(handler.timeout for handler in handlers if handler.effects == "transaction")
    idle, worker = min(longest, LONGEST_IDLE) + (FOR_THREADS if in_threads else PATIENCE), settings.worker
    make = partial(TransactionGuard, keep=worker.processed_window, wait=worker.lease, idle=idle, tables=settings.tables)
    if sites is not None:
        guard = TenantTransactions(sites, make, in_threads=in_threads)
        stack.push_async_callback(guard.close)
        return guard
    url = database_of(settings, 'effects="transaction"')
    pool_size = settings.database_pool_size
    engine = await stack.enter_async_context(open_engine(url, stays_busy=True, pool_size=pool_size))
    if not in_threads:
        return make(engine, None)
    return make(engine, stack.enter_context(open_sync_engine(url, stays_busy=True, pool_size=pool_size)))
