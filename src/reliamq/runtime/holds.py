"""The outcome of a message whose topic is held for a moment, for example during the cutover to another broker."""

from __future__ import annotations

from reliamq.spi import Rejection

__all__ = ["HeldBack"]


class HeldBack(Rejection):
    """A planned rejection. It is no sign of an outage, so the sender retries soon and logs no warning."""

    __slots__ = ()
