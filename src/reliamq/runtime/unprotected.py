"""Warns when a transactional handler asks reliamq for an effect outside its transaction, which a retry would repeat."""

from __future__ import annotations

import logging
from contextvars import ContextVar

__all__ = ["DIRECT_PUBLISH", "SECOND_TRANSACTION", "UnprotectedEffects", "current_effects", "warn_if_transactional"]

logger = logging.getLogger("reliamq.consuming")

DIRECT_PUBLISH = (
    "handler %s publishes outside its transaction, so a rollback leaves the message, and a retry sends another one; "
    "add it to the outbox instead"
)
SECOND_TRANSACTION = (
    "handler %s opens a second transaction, whose writes and messages a retry would repeat; use the handler's own "
    "transaction instead"
)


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


current_effects: ContextVar[UnprotectedEffects | None] = ContextVar("reliamq.unprotected_effects", default=None)
"""Set while a handler with `effects="transaction"` runs."""


def warn_if_transactional(warning: str) -> None:
    """Log one of this module's warnings if the caller is a transactional handler."""
    if (effects := current_effects.get()) is not None:
        effects.warn(warning)
