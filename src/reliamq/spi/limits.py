"""An optional capability: telling, without I/O, that the broker can never accept a message.

The outbox uses it to reject such a message while the application can still roll back its transaction.
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from reliamq.spi.foreign import Foreign
from reliamq.spi.messages import Message
from reliamq.spi.outcomes import Rejection

__all__ = ["KnowsLimits"]


@runtime_checkable
class KnowsLimits(Protocol):
    """A `reliamq.spi.Backend` whose broker has limits in addition to a topic's `max_message_bytes`."""

    def check_limits(self, message: Message, *, max_message_bytes: int, foreign: Foreign | None) -> Rejection | None:
        """Check a message against the broker's limits, such as the size of its headers.

        The call does no I/O and raises no error. Any thread may make it, also before the backend has connected. Until
        then, the backend may assume the broker's default configuration.

        Args:
            message: The message as it would be published.
            max_message_bytes: The limit that the topic declares. The caller enforces it.
            foreign: The format of an external topic, or None.

        Returns:
            The rejection that publishing would produce, or None if the broker may accept the message.
        """
        ...
