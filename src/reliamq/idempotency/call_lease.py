"""The lease of a handler with `call=`, which covers the external call and the transaction that stores its result.

The lease only keeps workers from making the same call at the same time (I6). It is always released, and never recorded
as complete: the processed id in the inbox says that a message is done. A second record could survive a restore of the
database, and would then hide the lost effect. A completion record of an earlier `effects="lease"` handler still counts.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
from sqlalchemy.exc import SQLAlchemyError

from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.lease import STORE_RETRY_SECONDS, LeaseGuard, Running, fencing_token, lease_lost
from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.runtime.errors import summarize_database_error
from reliamq.spi import EffectBusy, LeaseGrant, ProcessedId, StoreUnavailable

__all__ = ["CallLeaseGuard"]

logger = logging.getLogger("reliamq.idempotency")


class CallLeaseGuard(LeaseGuard):
    """Passes a `reliamq.consuming.call_invoker.HeldLease` to each effect, and releases the lease afterwards."""

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """Run an effect under its lease, or return False if the store has a completion record.

        Raises:
            EffectBusy: Another worker holds the lease, or the store is unavailable.
            LeaseLost: Another worker has taken the lease, and the effect was cancelled.
        """
        await self._late.wait_for(identity)
        grant = await self._acquire(identity)
        if grant is None:
            return False

        lease = _HeldLease(self, grant)
        try:
            await self._run(Running(grant), lambda _: effect(lease))
        finally:
            if not lease.is_left_to_thread:
                await self._abandon(grant)
        return True

    async def _complete(self, grant: LeaseGrant) -> None:
        """Release the lease of a thread that outlived its attempt. Its result is lost, so the call is made again."""
        await self._abandon(grant)

    async def _confirm(self, grant: LeaseGrant) -> None:
        # A short outage is waited out, because giving up means that the call is made again
        deadline = anyio.current_time() + self._lease.total_seconds()

        while True:
            try:
                is_held = await self._store.extend(grant, lease=self._lease)
                break
            except (StoreUnavailable, CredentialsUnavailable, SQLAlchemyError, OSError) as error:
                reason = f"the lease store cannot confirm the lease after the call ({summarize_database_error(error)})"
                if anyio.current_time() + STORE_RETRY_SECONDS > deadline:
                    raise EffectBusy(OUTAGE_PAUSE, reason) from error
                logger.warning("%s; retrying", reason)
            await anyio.sleep(STORE_RETRY_SECONDS)

        if not is_held:
            raise lease_lost(grant.identity)


class _HeldLease:
    """See `reliamq.consuming.call_invoker.HeldLease`.

    Attributes:
        token: The fencing token.
        is_left_to_thread: The attempt was cancelled in `run_in_thread`, which releases the lease when the thread ends.
    """

    def __init__(self, guard: CallLeaseGuard, grant: LeaseGrant) -> None:
        self._guard = guard
        self._grant = grant
        self.token = fencing_token(grant)
        self.is_left_to_thread = False

    async def run_in_thread(self, function: Callable[[Any], None]) -> None:
        try:
            await self._guard._run_thread(self._grant, function, self.token)
        except anyio.get_cancelled_exc_class():
            self.is_left_to_thread = True
            raise

    async def confirm(self) -> None:
        await self._guard._confirm(self._grant)
