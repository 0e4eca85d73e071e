"""Guards the effects of each tenant apart: its transactions run in its schema or database, with its processed ids."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import anyio
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from reliamq.idempotency import TransactionGuard
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import EffectBusy, EffectGuard, ProcessedId
from reliamq.tenancy.context import CURRENT, current_site
from reliamq.tenancy.database import TenantDatabase
from reliamq.tenancy.directory import TenantDirectory, on_each
from reliamq.topics.tenant import id_of_tenant

__all__ = ["TenantLeases", "TenantTransactions"]

logger = logging.getLogger("reliamq.tenants")
MakeGuard = Callable[[AsyncEngine | None, Engine | None], TransactionGuard]
WAIT_SECONDS, CHECK_SECONDS = 1.0, 60.0
"""Messages wait in their lanes for the first second of a check of their tenant's database, which may take a minute."""


class TenantTransactions:
    """Is the guard of `effects="transaction"`; see `reliamq.spi.EffectGuard`.

    make: returns the guard for a tenant's engines.  in_threads: whether some handlers need an engine for threads.
    """

    def __init__(self, sites: TenantDirectory, make: MakeGuard, *, in_threads: bool) -> None:
        self._sites, self._make, self._in_threads = sites, make, in_threads
        self._batches = make(None, None)  # only writes through the session that it is given, so it serves any tenant
        self._gates: dict[TenantDatabase, _Gate] = {}
        self._behind: Sequence[TenantDatabase] = ()  # these have more expired ids than one call of `clean` removes

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        async with self._gate(current_site()).passing() as guard:
            return await guard.apply(identity, effect)

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        async with self._gate(current_site()).passing() as guard:
            return await guard.apply_in_thread(identity, effect)

    def mark_too(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """See `reliamq.idempotency.TransactionGuard.mark_too`."""
        self._batches.mark_too(session, identities)

    def end_call(self, session: Session) -> None:
        """See `reliamq.idempotency.TransactionGuard.end_call`."""
        self._batches.end_call(session)

    async def check_available(self) -> None:
        """Raise EffectBusy if the database of the current tenant is known to be unavailable."""
        if (site := CURRENT.get()) is not None:
            await self._gate(site).check_available()

    async def clean(self, *, limit: int) -> int:
        """Remove up to `limit` expired processed ids of each tenant, and return the most that one tenant had (I5)."""
        sites = self._behind or await self._listed()
        results = await on_each(sites, lambda site: self._gate(site).clean(limit))
        for name, result in results.items():
            if isinstance(result, Exception):
                logger.warning("tenant '%s': cleaning up processed ids waits: %s", name, summarize_error(result))
        self._behind = [site for site in sites if results[site.tenant.name] == limit]
        return max((result for result in results.values() if isinstance(result, int)), default=0)

    def guards_by_tenant(self) -> dict[str, TransactionGuard]:
        """Return the guards that have been opened so far."""
        return {site.tenant.name: gate.guard for site, gate in self._gates.items() if gate.guard is not None}

    async def close(self) -> None:
        """End the checks that still run."""
        await _end_checks(list(self._gates.values()))

    async def _listed(self) -> Sequence[TenantDatabase]:
        """Return the sites of all tenants, and forget the guards of former tenants."""
        await self._sites.asked.wait()
        listed = list(self._sites.current.values())
        await _end_checks([self._gates.pop(site) for site in self._gates.keys() - listed])
        return listed

    def _gate(self, site: TenantDatabase) -> _Gate:
        if site not in self._gates:
            self._gates[site] = _Gate(site, self._make, self._in_threads)
        return self._gates[site]


class _Gate:
    """Lets messages through to a tenant's guard while its database answers.

    Otherwise they are turned away at once, because they would fill the lanes that all tenants share.
    check: the task that asks the database; its result is why that failed, or None.
    """

    def __init__(self, site: TenantDatabase, make: MakeGuard, in_threads: bool) -> None:
        self._site, self._make, self._in_threads = site, make, in_threads
        self._guard: TransactionGuard | None = None
        self.check: asyncio.Task[str | None] | None = None
        self._began = self._failed_at = 0.0

    @property
    def guard(self) -> TransactionGuard | None:
        return self._guard

    async def check_available(self) -> asyncio.Task[str | None]:
        """Return the check that found the database available, or raise EffectBusy."""
        check = self._current_check()
        if not check.done():
            await asyncio.wait([check], timeout=max(0.0, self._began + WAIT_SECONDS - time.monotonic()))
        has_answered = check.done() and not check.cancelled()  # it is cancelled when its tenant is no longer listed
        if why := check.result() if has_answered else "its database has not answered yet":
            raise EffectBusy(OUTAGE_PAUSE, f"tenant '{self._site.tenant.name}': {why}")
        return check

    @asynccontextmanager
    async def passing(self) -> AsyncIterator[TransactionGuard]:
        """Yield the tenant's guard.  Raises EffectBusy while its database does not answer."""
        check = await self.check_available()
        try:
            yield await self._the_guard()
        except (EffectBusy, asyncio.CancelledError):  # an attempt that takes too long is cancelled
            if self.check is check:
                self.check = None
            raise

    async def clean(self, limit: int) -> int:
        """Remove up to `limit` expired processed ids, and return how many."""
        if self._guard is None:
            await self._site.prepare()
        return await (await self._the_guard()).clean(limit=limit)

    def _current_check(self) -> asyncio.Task[str | None]:
        """Return the last check, or start one if there is none, or if it failed a while ago."""
        check, now = self.check, time.monotonic()
        is_old = now > self._failed_at + OUTAGE_PAUSE.total_seconds() / 2
        if check is None or (check.done() and check.result() is not None and is_old):
            self.check, self._began = (check := asyncio.create_task(self._why_not())), now
        return check

    async def _why_not(self) -> str | None:
        try:
            async with asyncio.timeout(CHECK_SECONDS):
                await self._site.prepare()
                await self._the_guard()
        except Exception as error:  # no message is to blame, so none of their attempts may count
            self._failed_at = time.monotonic()
            return summarize_error(error)
        return None

    async def _the_guard(self) -> TransactionGuard:
        if self._guard is None:
            engine = await self._site.session_engine()
            self._guard = self._make(engine, self._site.sync_engine() if self._in_threads else None)
        return self._guard


async def _end_checks(gates: Sequence[_Gate]) -> None:
    checks = [gate.check for gate in gates if gate.check is not None]
    with anyio.CancelScope(shield=True):
        await end_tasks(checks)


class TenantLeases:
    """Passes effects on to the guard of `effects="lease"`, whose store all tenants share, with the tenant's name.

    As a rule the id of a message has that name already.  It is added where another program published the message.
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
    site = CURRENT.get()
    return (
        identity if site is None else replace(identity, message_id=id_of_tenant(site.tenant.name, identity.message_id))
    )
