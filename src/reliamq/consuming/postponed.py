"""The exception that sends a message back to the broker, to wait for a circuit breaker, its body or its saga."""

from __future__ import annotations

from datetime import timedelta

__all__ = ["Postponed"]


class Postponed(Exception):
    """The message is redelivered after a delay, and no attempt is used up. With `keep_order`, its key waits too."""

    def __init__(self, seconds: float, reason: str, *, keep_order: bool = True) -> None:
        self.keep_order = keep_order
        self.delay = timedelta(seconds=seconds)
        super().__init__(reason)
