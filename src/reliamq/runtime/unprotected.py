"""Warns when a transactional handler asks reliamq for an effect that a retry or a restore would repeat or lose."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar

__all__ = [
    "DIRECT_PUBLISH",
    "IDS_BY_POSITION",
    "SECOND_TRANSACTION",
    "UnprotectedEffects",
    "current_effects",
    "warn_if_transactional",
    "warning_listeners",
]

logger = logging.getLogger("reliamq.consuming")

DIRECT_PUBLISH = (
    "handler %s publishes outside its transaction, so a rollback leaves the message, and a retry sends another one; "
    "add it to the outbox instead"
)
SECOND_TRANSACTION = (
    "handler %s opens a second transaction, whose writes and messages a retry would repeat; use the handler's own "
    "transaction instead"
)
IDS_BY_POSITION = (
    "handler %s sends several messages of one type with no key or the same key, so their ids depend on their order; if "
    "it sends other ones after a restore of the database, consumers discard some and repeat others. Give each message "
    "its own key with the topic's key=, or pass an id= that combines the handled message's id with its subject"
)

warning_listeners: list[Callable[[str, str], None]] = []
"""Called with each logged warning and the name of its handler."""


class UnprotectedEffects:
    """Logs each warning once for one handler."""

    def __init__(self, handler: str) -> None:
        self._handler = handler
        self._logged: set[str] = set()

    def warn(self, warning: str) -> None:
        """Log a warning with the handler's name, unless it has been logged."""
        if warning not in self._logged:
            self._logged.add(warning)
            logger.warning(warning, self._handler)
            for listener in warning_listeners:
                listener(warning, self._handler)


current_effects: ContextVar[UnprotectedEffects | None] = ContextVar("reliamq.unprotected_effects", default=None)
"""Set while a handler with `effects="transaction"` runs."""


def warn_if_transactional(warning: str) -> None:
    """Log one of this module's warnings if the caller is a transactional handler."""
    if (effects := current_effects.get()) is not None:
        effects.warn(warning)
