"""The exception that sends a message back to the broker, to wait for a circuit breaker, a rate limit or its body."""

from __future__ import annotations

from datetime import timedelta

__all__ = ["Postponed"]


class Postponed(Exception):
    """The message is redelivered after a delay. Later messages with its key wait for it, and no attempt is used up."""

    def __init__(self, seconds: float, reason: str) -> None:
        self.delay = timedelta(seconds=seconds)
        super().__init__(reason)
