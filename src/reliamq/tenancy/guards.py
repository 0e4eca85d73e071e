"""Idempotency guards with tenants: each transaction runs in its tenant's schema or database, with its own inbox."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from typing import Any

import anyio
from sqlalchemy.orm import Session

from reliamq.handlers.fingerprints import fingerprint_in, with_fingerprint
from reliamq.idempotency import TransactionGuard
from reliamq.idempotency.inbox import add_native_drivers
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.native_guard import NativeBatches, NativeGuard
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import EffectBusy, EffectGuard, ProcessedId
from reliamq.stores.contract import InboxFactory
from reliamq.tenancy.context import CURRENT, current_tenant_db
from reliamq.tenancy.database import TenantDatabase
from reliamq.tenancy.directory import TenantDirectory
from reliamq.topics.tenant import id_of_tenant

__all__ = ["PROBE_RUNNING", "TenantLeases", "TenantNativeGuard", "TenantTransactions"]

PROBE_TIMEOUT_SECONDS = 60.0
PROBE_WAIT_SECONDS = 1.0
"""Handler tasks wait only for this first part of a probe. After that, the tenant's messages are postponed."""
PROBE_RUNNING = "its database has not answered yet"


class TenantTransactions:
    """The guard for `effects="transaction"`, which delegates to one guard per tenant. See `reliamq.spi.EffectGuard`.

    Args:
        directory: The tenants.
        create_guard: Returns the guard for a tenant's engines.
        in_threads: Whether any handler is a plain `def`, and needs a synchronous engine.
        connection_classes: The names of the native connections that handlers take.
    """

    def __init__(
        self,
        directory: TenantDirectory,
        create_guard: InboxFactory,
        *,
        in_threads: bool,
        connection_classes: Collection[str] = (),
    ) -> None:
        self._connection_classes = connection_classes
        self._directory = directory
        self._create_guard = create_guard
        self._in_threads = in_threads
        self._inboxes: dict[TenantDatabase, _TenantInbox] = {}

        # The batch methods only use the session that they are given, so a guard without engines serves every tenant
        self._batch_guard = create_guard(None, None)

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        async with self.use_current() as guard:
            return await guard.apply(identity, effect)

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        async with self.use_current() as guard:
            return await guard.apply_in_thread(identity, effect)

    def use_current(self) -> AbstractAsyncContextManager[TransactionGuard]:
        """Yield the guard of the current tenant, or raise EffectBusy."""
        return self._inbox_of(current_tenant_db()).use()

    def mark_too(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """See `reliamq.idempotency.TransactionGuard.mark_too`."""
        self._batch_guard.mark_too(session, identities)

    def end_call(self, session: Session) -> None:
        """See `reliamq.idempotency.TransactionGuard.end_call`."""
        self._batch_guard.end_call(session)

    async def check_available(self) -> None:
        """Raise EffectBusy if the database of the current tenant is known to be unavailable."""
        if (tenant_db := CURRENT.get()) is not None:
            await self._inbox_of(tenant_db).check_available()

    def guards_by_tenant(self) -> dict[str, TransactionGuard]:
        """Return the guards that have been opened so far, and discard those of former tenants."""
        for tenant_db in self._inboxes.keys() - self._directory.current.values():
            probe = self._inboxes[tenant_db].probe
            if probe is None or probe.done():
                del self._inboxes[tenant_db]

        inboxes = self._inboxes.items()
        return {tenant_db.tenant.name: inbox.guard for tenant_db, inbox in inboxes if inbox.guard is not None}

    async def close(self) -> None:
        """Cancel the probes that are still running."""
        probes = [inbox.probe for inbox in self._inboxes.values() if inbox.probe is not None]
        with anyio.CancelScope(shield=True):
            await end_tasks(probes)

    def _inbox_of(self, tenant_db: TenantDatabase) -> _TenantInbox:
        if tenant_db not in self._inboxes:
            self._inboxes[tenant_db] = _TenantInbox(tenant_db, self._build_guard)
        return self._inboxes[tenant_db]

    async def _build_guard(self, tenant_db: TenantDatabase) -> TransactionGuard:
        engine = await tenant_db.session_engine()
        sources = {name: await tenant_db.native_source(name) for name in self._connection_classes}
        guard = self._create_guard(engine, tenant_db.sync_engine() if self._in_threads else None)

        # The verification of commits would otherwise keep a connection of the handlers' pool open
        guard.commits = self._create_guard(await tenant_db.engine(), None).commits
        return add_native_drivers(guard, sources)


class TenantNativeGuard(NativeBatches):
    """`TenantTransactions` for the handlers that take one class of native connection."""

    def __init__(self, transactions: TenantTransactions, connection_class: str) -> None:
        self._transactions = transactions
        self._connection_class = connection_class

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        async with self._transactions.use_current() as guard:
            return await NativeGuard(guard, self._connection_class).apply(identity, effect)

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        async with self._transactions.use_current() as guard:
            return await NativeGuard(guard, self._connection_class).apply_in_thread(identity, effect)

    async def check_available(self) -> None:
        """See `TenantTransactions.check_available`."""
        await self._transactions.check_available()


class _TenantInbox:
    """The guard of one tenant, behind a probe of its database.

    While the database is unavailable, the tenant's messages fail fast. Otherwise they would occupy the handler tasks
    that all tenants share.

    Attributes:
        guard: The tenant's guard, or None until it is first needed.
        probe: The latest probe. Its result is the reason why the database is unavailable, or None.
    """

    def __init__(
        self, tenant_db: TenantDatabase, build_guard: Callable[[TenantDatabase], Awaitable[TransactionGuard]]
    ) -> None:
        self._tenant_db = tenant_db
        self._build_guard = build_guard

        self.guard: TransactionGuard | None = None
        self.probe: asyncio.Task[str | None] | None = None
        self._probe_started_at = 0.0
        self._probe_failed_at = 0.0

    async def check_available(self) -> asyncio.Task[str | None]:
        """Return the probe that found the database available, or raise EffectBusy."""
        probe = self._current_probe()
        if not probe.done():
            timeout = max(0.0, self._probe_started_at + PROBE_WAIT_SECONDS - time.monotonic())
            await asyncio.wait([probe], timeout=timeout)

        has_answered = probe.done() and not probe.cancelled()  # it is cancelled when the worker stops
        reason = probe.result() if has_answered else PROBE_RUNNING
        if reason:
            raise EffectBusy(OUTAGE_PAUSE, f"tenant '{self._tenant_db.tenant.name}': {reason}")
        return probe

    @asynccontextmanager
    async def use(self) -> AsyncIterator[TransactionGuard]:
        """Yield the tenant's guard, or raise EffectBusy. An outage during the block triggers a new probe."""
        probe = await self.check_available()
        try:
            yield await self._open_guard()
        except EffectBusy, asyncio.CancelledError:  # an attempt that times out is cancelled
            if self.probe is probe:
                self.probe = None
            raise

    def _current_probe(self) -> asyncio.Task[str | None]:
        """Return the latest probe. Start a new one if there is none, or if it failed a while ago."""
        now = time.monotonic()
        is_old = now > self._probe_failed_at + OUTAGE_PAUSE.total_seconds() / 2

        if self.probe is None or (self.probe.done() and self.probe.result() is not None and is_old):
            self.probe = asyncio.create_task(self._run_probe())
            self._probe_started_at = now
        return self.probe

    async def _run_probe(self) -> str | None:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_SECONDS):
                await self._tenant_db.prepare()
                await self._open_guard()
                async with (await self._tenant_db.session_engine()).connect():
                    pass  # the handlers' pool may be exhausted although the database answers
        except Exception as error:  # no message is at fault, so this must not use up attempts
            self._probe_failed_at = time.monotonic()
            return summarize_error(error)
        return None

    async def _open_guard(self) -> TransactionGuard:
        if self.guard is None:
            self.guard = await self._build_guard(self._tenant_db)
        return self.guard


class TenantLeases:
    """Wraps the guard for `effects="lease"`, whose store all tenants share, and prefixes ids with the tenant's name.

    A message id usually has that prefix already. It is missing if an external producer published the message.
    """

    def __init__(self, guard: EffectGuard) -> None:
        self._guard = guard

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        return await self._guard.apply(_with_tenant(identity), effect)

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        return await self._guard.apply_in_thread(_with_tenant(identity), effect)


def _with_tenant(identity: ProcessedId) -> ProcessedId:
    tenant_db = CURRENT.get()
    if tenant_db is None:
        return identity

    prefixed = replace(identity, message_id=id_of_tenant(tenant_db.tenant.name, identity.message_id))
    return with_fingerprint(prefixed, fingerprint_in(identity))
