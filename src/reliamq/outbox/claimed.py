"""The result of a claim, with what the store has learned from it."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.spi import OutboxRow

__all__ = ["ClaimedRows"]


class ClaimedRows(list[OutboxRow]):
    """The rows of a claim.

    Attributes:
        claimed_at: Their lease began no earlier than this, in seconds on the monotonic clock.
        competitors: The other relays whose leases kept further rows out of the claim.
        is_last: Set by the settlement if the outbox had no other row to send. Only a new commit needs another claim.
    """

    def __init__(self, claimed_at: float) -> None:
        super().__init__()
        self.claimed_at = claimed_at
        self.competitors: Sequence[str] = ()
        self.is_last = False
