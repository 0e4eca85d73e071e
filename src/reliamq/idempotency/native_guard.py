"""The transactional inbox, as the handlers that take one class of native connection see it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, cast

from reliamq.database.fence.loan import Loan, loan_of
from reliamq.database.native import run_blocking
from reliamq.idempotency.inbox import TransactionGuard, apply_natively, apply_natively_in_thread
from reliamq.spi import ProcessedId

__all__ = ["NativeBatches", "NativeGuard"]


class NativeBatches:
    """The batch methods of a guard for native connections. They only use the connection that they are given."""

    async def mark_too_async(self, connection: Any, identities: Sequence[ProcessedId]) -> None:
        """Insert the processed ids of the other messages of a batch. Raises the driver's error if one exists."""
        await cast("Loan", loan_of(connection)).owner.add_to_batch(identities)

    def mark_too(self, connection: Any, identities: Sequence[ProcessedId]) -> None:
        """Do what `mark_too_async` does, in a thread."""
        run_blocking(self.mark_too_async(connection, identities))

    def end_call(self, connection: Any) -> None:
        """Do nothing, because a connection has no pending changes to flush."""


class NativeGuard(NativeBatches):
    """Passes a native connection to each effect. See `reliamq.spi.EffectGuard`.

    Args:
        guard: The guard of the database, after `add_native_drivers`.
        connection_class: The name of the connection class.
    """

    def __init__(self, guard: TransactionGuard, connection_class: str) -> None:
        self._guard = guard
        self._connection_class = connection_class

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        return await apply_natively(self._guard, self._connection_class, identity, effect)

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        return await apply_natively_in_thread(self._guard, self._connection_class, identity, effect)
