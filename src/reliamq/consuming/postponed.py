"""The signal by which the gate of a handler sends a message back to the broker to wait."""

from __future__ import annotations

from datetime import timedelta

__all__ = ["Postponed"]


class Postponed(Exception):
    """A message comes again after some seconds.  Later messages of its key wait for it, and no attempt counts."""

    def __init__(self, seconds: float, reason: str) -> None:
        self.delay = timedelta(seconds=seconds)
        super().__init__(reason)
