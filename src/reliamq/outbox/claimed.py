"""The result of a claim, with the time from which its lease counts."""

from __future__ import annotations

from collections.abc import Iterable

from reliamq.spi import OutboxRow

__all__ = ["ClaimedRows"]


class ClaimedRows(list[OutboxRow]):
    """The rows of a claim. Their lease began no earlier than `claimed_at`, in seconds on the monotonic clock."""

    def __init__(self, rows: Iterable[OutboxRow], claimed_at: float) -> None:
        super().__init__(rows)
        self.claimed_at = claimed_at
