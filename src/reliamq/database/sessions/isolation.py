"""Refuses an isolation level that a helper asks for too late, which SQLAlchemy would ignore with a warning."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from reliamq.database.fence.watch import watch_of

__all__ = ["IsolationSession"]

LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
TOO_LATE = (
    "the code asks for the isolation level {wanted}, but reliamq's transaction has already begun at {actual}; give "
    "app.use_sessions a sessionmaker with the bind engine.execution_options(isolation_level={wanted!r}), or lock the "
    "rows with FOR UPDATE"
)


class IsolationSession(Session):
    """A session whose transaction may be older than its user knows: that of a handler, or one with savepoints."""

    def connection(self, bind_arguments: Any = None, execution_options: Any = None) -> Connection:
        if execution_options and "isolation_level" in execution_options:
            execution_options = self._without_current_level(dict(execution_options))
        return super().connection(bind_arguments, execution_options)

    def _without_current_level(self, options: dict[str, Any]) -> dict[str, Any]:
        watch = watch_of(self)
        wanted = str(options["isolation_level"]).replace("_", " ").upper()
        if watch is None or watch.connection is None or not (watch.is_retried or watch.has_savepoints):
            return options
        if wanted not in LEVELS:
            return options

        actual = watch.connection.get_isolation_level()
        if actual not in LEVELS[LEVELS.index(wanted) :]:
            watch.refuse(TOO_LATE.format(wanted=wanted, actual=actual))

        del options["isolation_level"]
        return options
