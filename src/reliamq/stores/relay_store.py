"""The outbox as the relays of an application see it."""

from __future__ import annotations

from reliamq.spi import OutboxClaims

__all__ = ["WithoutCleaning"]


class WithoutCleaning:
    """Keeps a relay from deleting sent rows by their age alone. `reliamq.history.retention` deletes them instead."""

    def __init__(self, store: OutboxClaims) -> None:
        self.claim = store.claim
        self.settle = store.settle

    async def clean(self, *, limit: int) -> int:
        """Delete nothing."""
        return 0
