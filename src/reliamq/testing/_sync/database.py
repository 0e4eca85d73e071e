"""Finds the engine or the connection that a test uses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from sqlalchemy import Connection, Engine, SingletonThreadPool, StaticPool, Table
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from reliamq.database import MYSQL, open_sync_engine
from reliamq.database.schema.tables import absent_tables
from reliamq.database.sqlite.configuration import is_in_memory
from reliamq.outbox.deferral.sessions import insert_deferred, never_defer
from reliamq.outbox.table import OutboxMessage
from reliamq.spi import ConfigurationError
from reliamq.testing._sync.shared import SharedConnection

__all__ = ["OwnDatabase", "open_database"]

BINDS = "the tests' Engine, Connection, Session or sessionmaker, or a Flask application with Flask-SQLAlchemy"
ONE_EVENT_LOOP = (
    "a synchronous test cannot share an async connection or an async engine of an in-memory database, because it "
    "belongs to one event loop; pass an engine of a database file or server, and let the tests commit"
)


class OwnDatabase:
    """The database of a test.

    Attributes:
        engine: The engine for threads.
        url: The URL, with which the harness opens async and native connections unless `shared` is set.
        shared: Set if all transactions must use one connection.
        rolls_back: Whether the test runs in a transaction.
        session: The test's own session, if it is known.
    """

    def __init__(
        self, engine: Engine, url: str, shared: SharedConnection | None = None, *, rolls_back: bool = False
    ) -> None:
        self.engine = engine
        self.url = url
        self.shared = shared
        self.rolls_back = rolls_back
        self.session: Session | scoped_session[Any] | None = None

    def missing_tables(self, tables: Sequence[Table]) -> list[Table]:
        """Return those of the tables that do not exist."""
        with self.engine.connect() as connection:
            return absent_tables(connection, tables)

    def check_may_create(self, table: Table) -> None:
        """Raise ConfigurationError if the harness cannot create a missing table."""
        if self.rolls_back and self.engine.dialect.name in MYSQL:
            raise ConfigurationError(
                f"the test's database lacks {table.name}, and creating it would commit the test's transaction; pass "
                "metadata=Base.metadata to sync_fixture, or add reliamq's tables with a migration"
            )

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Let the harness and the handlers write during the block, which runs in the test's thread."""
        session = _current(self.session) if isinstance(self.session, scoped_session) else self.session
        if session is not None and _is_clean(session) and _holds_savepoint(session):
            session.commit()  # otherwise, closing the session would also undo what happens in the block

        try:
            yield
        finally:
            if session is not None and _is_clean(session):
                session.expire_all()


def _current(sessions: scoped_session[Session]) -> Session | None:
    try:
        return sessions() if sessions.registry.has() else None
    except RuntimeError:  # outside of Flask's application context, the test has no session
        return None


def _is_clean(session: Session) -> bool:
    return session.is_active and not (session.new or session.dirty or session.deleted)


def _holds_savepoint(session: Session) -> bool:
    """Return whether the session's transaction is only a savepoint in the test's transaction."""
    bind = session.get_bind(OutboxMessage)
    if not isinstance(bind, Connection) or not session.in_transaction() or session.in_nested_transaction():
        return False
    return bind.in_nested_transaction() and session.join_transaction_mode.endswith("_savepoint")


@contextmanager
def open_database(source: Any) -> Iterator[OwnDatabase]:
    """Yield the database behind the argument `bind` of `run_sync`. Raises ConfigurationError if it is unsuitable."""
    context = nullcontext
    if "sqlalchemy" in getattr(source, "extensions", ()):  # a Flask application
        context = source.app_context
        source = source.extensions["sqlalchemy"]
    if isinstance(getattr(source, "session", None), scoped_session):  # Flask-SQLAlchemy's extension
        source = source.session

    with context():
        bind = _bind_of(source)
    url = bind.engine.url.render_as_string(hide_password=False)

    with ExitStack() as stack:
        if bind.dialect.is_async:
            if isinstance(bind, Connection) or is_in_memory(bind.url):
                raise ConfigurationError(ONE_EVENT_LOOP)
            database = OwnDatabase(stack.enter_context(open_sync_engine(url)), url)
        elif isinstance(bind, Connection):
            shared = _share(bind)
            database = OwnDatabase(shared.engine, url, shared, rolls_back=bind.in_transaction())
        elif is_in_memory(bind.url) or isinstance(bind.pool, StaticPool | SingletonThreadPool):
            # Held until the end, because returning it would roll back the test's work on the same DB-API connection
            shared = _share(stack.enter_context(bind.connect()))
            database = OwnDatabase(shared.engine, url, shared)
        else:
            database = OwnDatabase(bind, url)

        if isinstance(source, Session | scoped_session):
            database.session = source
        yield database


def _bind_of(source: Any) -> Engine | Connection:
    if isinstance(source, Engine | Connection):
        return source
    if isinstance(source, AsyncEngine):
        return source.sync_engine
    if isinstance(source, AsyncConnection):
        raise ConfigurationError(ONE_EVENT_LOOP)
    if isinstance(source, sessionmaker | async_sessionmaker | scoped_session):
        return _bind_of(source())
    if isinstance(source, Session | AsyncSession):
        return source.get_bind(OutboxMessage)

    raise ConfigurationError(f"bind must be {BINDS}, not a {type(source).__name__}")  # a URL may have a password


def _share(connection: Connection) -> SharedConnection:
    driver: Any = connection.connection.dbapi_connection
    insert_deferred(connection)
    never_defer(connection.dialect)

    def is_in_transaction() -> bool:
        # A session may have begun one on SQLite's only connection. With `autocommit=False`, there always is one
        has_begun = getattr(driver, "in_transaction", False) and getattr(driver, "autocommit", None) is not False
        return connection.in_transaction() or has_begun

    schemas = connection.get_execution_options().get("schema_translate_map")
    return SharedConnection(connection.engine, lambda: driver, is_in_transaction, schemas)
