"""A second pool beside the application's, for the transaction of a request that also uses a session of its own.

With one pool, enough such requests would each hold one connection, and wait for a second until the pool's timeout.
"""

from __future__ import annotations

import copy

from sqlalchemy import Engine, Pool, QueuePool
from sqlalchemy.orm import Session

from reliamq.database.sessions.connections import is_application_engine
from reliamq.database.sqlalchemy_internals import run_in_greenlet

__all__ = ["SparePools"]


class SparePools:
    """Creates each pool when a request first needs it, with the size and the listeners of the application's."""

    def __init__(self) -> None:
        self._engines: dict[Pool, Engine] = {}

    def engine_beside(self, engine: Engine) -> Engine:
        """Return a copy of the application's engine that has the spare pool, or else the argument."""
        # An engine from `execution_options()` has no pool of its own to replace
        if type(engine) is not Engine or not is_application_engine(engine) or engine in self._engines.values():
            return engine
        if not isinstance(engine.pool, QueuePool):
            return engine

        if engine.pool not in self._engines:
            spare = copy.copy(engine)
            spare.pool = engine.pool.recreate()
            self._engines.setdefault(engine.pool, spare)
        return self._engines[engine.pool]

    def move(self, session: Session) -> None:
        """Make a session, which has not connected yet, take its connection from the spare pool."""
        if isinstance(session.bind, Engine):
            session.bind = self.engine_beside(session.bind)

    async def aclose(self) -> None:
        """Close the idle connections."""
        while self._engines:
            await run_in_greenlet(self._engines.popitem()[1].pool.dispose)
