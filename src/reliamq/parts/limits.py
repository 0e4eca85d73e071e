"""An optional protocol by which a backend reports, without I/O, that its broker can never accept a message."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol, runtime_checkable

from reliamq.spi.errors import ConfigurationError
from reliamq.spi.foreign import Foreign
from reliamq.spi.messages import Message
from reliamq.spi.outcomes import Rejection

__all__ = ["KnowsLimits", "limits_of"]

logger = logging.getLogger("reliamq")


@runtime_checkable
class KnowsLimits(Protocol):
    """A backend whose broker has limits in addition to a topic's `max_message_bytes`."""

    def check_limits(self, message: Message, *, max_message_bytes: int, foreign: Foreign | None) -> Rejection | None:
        """Return the rejection that publishing would produce, or None if the message may be accepted.

        This does no I/O, and any thread may call it.

        Args:
            message: The message as it would be published.
            max_message_bytes: The limit that the topic declares.
            foreign: The format of an external topic, or None.
        """
        ...


def limits_of(get_backend: Callable[[], object]) -> KnowsLimits | None:
    """Return the backend if it knows its limits, or None.

    A process that only writes to the outbox needs neither a broker URL nor a client library, so it may have no backend.
    """
    try:
        backend = get_backend()
    except ConfigurationError as error:
        logger.debug("the outbox does not check the limits of the broker: %s", error)
        return None

    return backend if isinstance(backend, KnowsLimits) else None
