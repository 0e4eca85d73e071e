"""The outbox as the relays of an application see it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from reliamq.spi import OutboxClaims, OutboxRow, Rejection

__all__ = ["WithoutCleaning"]


class WithoutCleaning:
    """Keeps a relay from deleting sent rows by their age alone. `reliamq.history.retention` deletes them instead."""

    def __init__(self, store: OutboxClaims) -> None:
        self._store = store
        self._peek = getattr(store, "_peek", None)  # see `reliamq.outbox.quiet`

    async def claim(self, relay: str, **options: Any) -> Sequence[OutboxRow]:
        """See `reliamq.spi.OutboxClaims.claim`."""
        return await self._store.claim(relay, **options)

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """See `reliamq.spi.OutboxClaims.settle`."""
        await self._store.settle(relay, confirmed=confirmed, rejected=rejected)

    async def clean(self, *, limit: int) -> int:
        """Delete nothing."""
        return 0
