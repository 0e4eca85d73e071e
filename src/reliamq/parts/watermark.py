"""Tracks the position up to which all messages are finished, although handlers finish in any order.

Kafka's offset commits and RabbitMQ's `multiple=True` are cumulative: they acknowledge all messages up to a position. A
position is the number that the broker assigned to a message, such as its offset. Positions may have gaps, for example
after compaction.
"""

from __future__ import annotations

from collections import deque

__all__ = ["Watermark"]


class Watermark:
    """The low watermark for cumulative acknowledgements.

    `len()` is the number of delivered messages above the watermark, whether finished or not.
    """

    def __init__(self) -> None:
        self._window: deque[int] = deque()
        self._open: set[int] = set()
        self._newest: int | None = None

    def __len__(self) -> int:
        return len(self._window)

    def deliver(self, position: int) -> None:
        """Record that the message at a position was delivered.

        Raises:
            ValueError: The position is not higher than the previous one.
        """
        if self._newest is not None and position <= self._newest:
            raise ValueError(f"position {position} was delivered after {self._newest}")
        self._newest = position
        self._window.append(position)
        self._open.add(position)

    def finish(self, position: int) -> None:
        """Record that the message at a position is finished. Unknown and finished positions are ignored (C12)."""
        self._open.discard(position)

    def advance(self) -> int | None:
        """Return the position up to which all messages are finished, or None if unchanged since the last call."""
        last: int | None = None
        while self._window and self._window[0] not in self._open:
            last = self._window.popleft()
        return last
