"""What an application has declared about its transactions, with `on_connect` and `use_sessions`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from reliamq.database.sessions.factory import SessionFactory

__all__ = ["SESSION_CONNECTION", "TransactionSetup"]

SESSION_CONNECTION = "sqlalchemy.engine.interfaces.DBAPIConnection"


@dataclass(frozen=True, slots=True)
class TransactionSetup:
    """The connections and sessions for the user's transactions.

    Attributes:
        hooks: The functions of `@app.on_connect`, by the name of a native connection class, or `SESSION_CONNECTION`.
        factories: The sessionmakers of `app.use_sessions`, by whether they are async.
        database: The URL of the database that their engines serve. None in the test harness, which has its own.
        framework_pool_size: The size of the pool from which a framework gives handlers their connections, if any.
    """

    hooks: Mapping[str, Sequence[Callable[[Any], Any]]] = field(default_factory=dict)
    factories: Mapping[bool, SessionFactory] = field(default_factory=dict)
    database: str | None = None
    framework_pool_size: int | None = None

    def engine_for(self, url: str | None, *, is_async: bool) -> Engine | None:
        """Return the application's engine for a database, in its synchronous form, or None to use reliamq's own."""
        factory = self.factories.get(is_async)
        if factory is None or url is None or url != self.database:
            return None
        return None if (bind := factory.bind) is None else bind.engine

    def limit_connections(self, url: str | None, limit: int) -> int:
        """Lower a limit to the size of the application's pools. Their overflow stays free for its other work."""
        from sqlalchemy import QueuePool

        for is_async in self.factories:
            engine = self.engine_for(url, is_async=is_async)
            if engine is not None and isinstance(engine.pool, QueuePool):
                limit = min(limit, engine.pool.size() or limit)
        return min(limit, self.framework_pool_size or limit)
