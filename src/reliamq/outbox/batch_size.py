"""Shrinks a relay's batches after the broker has left a whole batch unconfirmed.

The broker still stores the messages of a batch that has timed out. If the relay resent all of them, each attempt would
queue up behind the previous one, and an overloaded broker would never confirm any in time.
"""

from __future__ import annotations

__all__ = ["BatchSize"]

SMALL_BATCH_ROWS = 50
DRAINED_PER_BATCH = 2 * SMALL_BATCH_ROWS
"""The messages that an overloaded broker is assumed to store during one batch; a slower one needs a smaller maximum.

If the broker is still silent when it should have caught up, the cause is probably another one. Full batches then
resume, so that the rows of a failed partition do not fill them.
"""


class BatchSize:
    """Keeps `rows`, the limit for the next claim, at or below `maximum`."""

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._queued = 0  # an estimate of the messages that the broker has yet to store
        self._is_first_of_pair = False
        self.rows = maximum

    def record(self, *, confirmed: int, in_doubt: int) -> None:
        """Adjust the limit after a batch with these numbers of outcomes."""
        if confirmed:
            self._queued = in_doubt
            self._is_first_of_pair = False
            rows = self.rows if in_doubt else 2 * self.rows
        else:
            self._queued = max(0, self._queued + in_doubt - DRAINED_PER_BATCH)
            # Claims alternate between two halves of the buckets. Small batches come in pairs, or the same half could
            # get every full batch, and the other would never get past its oldest rows
            is_small = self._is_first_of_pair or self._queued > 0
            self._is_first_of_pair = is_small and not self._is_first_of_pair
            rows = SMALL_BATCH_ROWS if is_small else self._maximum
        self.rows = min(rows, self._maximum)
