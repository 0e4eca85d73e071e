"""Limits the rows of one key in a batch, so that a hot key does not delay other keys and topics.

A backend that sends in waves needs one round trip for each message of a key, and the relay sends nothing else
meanwhile. Other backends need one for the whole batch, and a limit would only slow them down. A topic has the limit
until a batch has shown that it needs none.

The rows beyond the limit are released with the claim. They follow those that were sent, so each key keeps its order.
"""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.parts.chains import Chains
from reliamq.spi import OutboxRow

__all__ = ["ChainLimit"]

MAX_WAVES = 16
"""More waves delay other topics for longer. Fewer slow the hot key down, because each batch needs a claim."""


class ChainLimit:
    """Selects the rows of a claim that one relay sends, with at most `length` for each key of a limited topic."""

    def __init__(self, length: float = MAX_WAVES) -> None:
        self._length = length
        self._unlimited: set[str] = set()

    def select(self, rows: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
        """Return the rows to send, in their order."""
        chains = Chains()
        selected = []
        for row in rows:
            place = None if row.message.topic in self._unlimited else chains.join(row.message)
            if place is None or place.number < self._length:
                selected.append(row)
        return selected

    def record(self, *, confirmed: set[str], in_waves: set[str]) -> None:
        """Record the topics of a batch that had a confirmed message, and those that were sent in waves."""
        self._unlimited |= confirmed
        self._unlimited -= in_waves
