"""Derives the class of reliamq's sessions from the application's class, whose methods and listeners it inherits."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session, SessionTransaction

from reliamq.database.fence.watch import watch_of
from reliamq.database.sessions.checked import TRANSACTION_ABORTED, CheckedSession
from reliamq.database.sessions.connections import allow_only_reads, prepare_transaction
from reliamq.database.sessions.isolation import IsolationSession
from reliamq.database.sessions.savepoints import SavepointSession
from reliamq.database.sqlalchemy_internals import await_in_listener
from reliamq.spi import TransactionRequired

__all__ = ["ManagedSession", "commit_session", "managed_class"]

ROUTED = (
    "get_bind() of the session class {name} chooses another engine, such as a replica, which would not see this "
    "transaction's writes; pass a sessionmaker without routing to app.use_sessions, with binds= for other databases"
)
STATIC_ROUTING = ("sqlalchemy.orm.", "flask_sqlalchemy.")
"""The modules whose `get_bind` chooses the same engine for the reads and the writes of a table."""
NOT_COMMITTED = (
    "commit() of the session class {name} returned without committing the transaction; make it call super().commit(), "
    "and let errors propagate"
)


class ManagedSession(Session):
    """Sends statements to the session's `bind` wherever the application's class would choose its own engine.

    The two differ for a tenant, and in the test harness.
    """

    _application_bind: Engine | Connection | None = None
    _committed: SessionTransaction | None = None

    def get_bind(self, mapper: Any = None, *arguments: Any, **options: Any) -> Any:
        if mapper is None and not arguments and not options:
            return self.bind

        choose = super().get_bind
        bind = choose(mapper, *arguments, **options)
        if bind is self.bind or bind is self._application_bind:
            return self.bind
        if bind is not options.get("bind") and not choose.__module__.startswith(STATIC_ROUTING):
            raise TransactionRequired(ROUTED.format(name=type(self).__name__))
        return bind


def managed_class(session_class: type[Session]) -> type[ManagedSession]:
    """Return a new subclass. An overridden `commit()` runs first, and reaches reliamq's through `super()`."""
    own = () if session_class is Session else (session_class,)
    return type(session_class.__name__, (ManagedSession, *own, SavepointSession, IsolationSession, CheckedSession), {})


def commit_session(session: Session) -> None:
    """Commit a session that is closed next. Raises TransactionRequired if its class has prevented the commit."""
    if not isinstance(session, ManagedSession):
        session.commit()
        return

    if not session.is_active:
        raise TransactionRequired(TRANSACTION_ABORTED)

    transaction = session.get_transaction()
    session.expire_on_commit = False  # an expired object could not be loaded again
    if (outer := async_session(session)) is None:
        session.commit()
    else:
        await_in_listener(outer.commit())

    if transaction is not None and session._committed is not transaction:
        raise TransactionRequired(NOT_COMMITTED.format(name=type(session if outer is None else outer).__name__))


@event.listens_for(ManagedSession, "after_begin")
def _prepare_connection(session: ManagedSession, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is not None:
        return

    if connection.engine is session.get_bind().engine:
        if (watch := watch_of(session)) is not None:
            watch.attach(connection)
        prepare_transaction(connection)
    else:
        allow_only_reads(connection)


@event.listens_for(ManagedSession, "after_commit")
def _note_commit(session: ManagedSession) -> None:
    if not session.in_nested_transaction():
        session._committed = session.get_transaction()
