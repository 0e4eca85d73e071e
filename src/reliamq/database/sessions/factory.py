"""Creates sessions from the application's sessionmaker or session class, on the bind that reliamq chooses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any, cast

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from reliamq.database.fence.sessions import SessionFence
from reliamq.database.fence.watch import SessionWatch, watch_of
from reliamq.database.sessions.connections import is_application_engine, note_application_engine, prepare_for_handler
from reliamq.database.sessions.managed import ManagedSession, commit_session, managed_class
from reliamq.database.sessions.savepoints import begin_savepoints, end_savepoints
from reliamq.database.sqlalchemy_internals import has_session_listener
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["SessionFactory", "check_session_class", "select_factory"]

Bind = Engine | Connection | AsyncEngine | AsyncConnection

NO_ENGINE = (
    "use_sessions: the session cannot find its engine ({error}); pass context=flask_app.app_context with "
    "Flask-SQLAlchemy, or give the sessionmaker a bind"
)
SHARED_SCOPE = (
    "the scoped session already belongs to another transaction of reliamq; pass a context= to use_sessions that gives "
    "each handler its own scope, and do not nest transactions"
)
SCOPE_IN_USE = (
    "the scoped session is already in use, and changes to its objects would not be part of a new transaction; add the "
    "message to that session with outbox.add(session, …), before its commit"
)


class SessionFactory:
    """Creates the sessions of one sessionmaker, whose options are read anew each time.

    Args:
        sessions: See `reliamq.Reliamq.use_sessions`, also for `commit_as_savepoint` and `context`.
        is_registered: False for a sessionmaker that only wraps the class in an annotation.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        sessions: Any,
        *,
        commit_as_savepoint: bool = False,
        context: Callable[[], AbstractContextManager[object]] | None = None,
        is_registered: bool = True,
    ) -> None:
        self.scoped = sessions if isinstance(sessions, scoped_session | async_scoped_session) else None
        self._maker: Any = sessions if self.scoped is None else self.scoped.session_factory
        _check_arguments(self._maker, commit_as_savepoint, context)

        self.commit_as_savepoint = commit_as_savepoint
        self.context = context
        self.is_registered = is_registered
        self.session_class: type = self._maker.class_
        self.is_async = issubclass(self.session_class, AsyncSession)
        self._managed_class = cache(managed_class)

    @property
    def bind(self) -> Engine | Connection | None:
        """What the application's own sessions connect to now, in its synchronous form. Raises ConfigurationError."""
        with self.enter_context() if self._routes_itself else nullcontext():
            return self._find_bind()

    def has_listener(self, name: str) -> bool:
        """Return whether the application listens for an event of these sessions."""
        session = self._maker()
        return has_session_listener(getattr(session, "sync_session", session), name)

    @property
    def acts_on_commit(self) -> bool:
        """Whether a commit runs the application's own code, which may look at the objects in the session."""
        methods = {self._maker.class_.commit, self._sync_class.commit}
        is_overridden = not methods <= {Session.commit, AsyncSession.commit}
        return is_overridden or self.has_listener("before_commit") or self.has_listener("after_commit")

    @contextmanager
    def enter_context(self) -> Iterator[None]:
        """Enter the application's context. It cannot suppress an exception, which would acknowledge the message."""
        failure = None
        with nullcontext() if self.context is None else self.context():
            try:
                yield
            except BaseException as error:
                failure = error
                raise

        if failure is not None:
            raise failure

    @contextmanager
    def for_handler(self, bind: Bind) -> Iterator[Any]:
        """Yield a new session in the application's context and scope. The block must close it."""
        with self.enter_context():
            session = self.create(bind)
            with self.in_scope(session, is_handler=True):
                yield session

    def begin_handler(self, session: Any, fence: SessionFence) -> None:
        """Prepare the synchronous form of such a session for the handler, once it has inserted the processed id."""
        self.select_in(fence.watch)
        if is_application_engine(session.bind):
            prepare_for_handler(fence.connection)
        if self.commit_as_savepoint:
            fence.watch.has_savepoints = True
            begin_savepoints(session)

    def select_in(self, watch: SessionWatch) -> None:
        """Make a watch observe the application's own sessions."""
        if self.is_registered:
            watch.select(self._has_created)

    @contextmanager
    def for_block(self, bind: Bind, watch: SessionWatch | None = None) -> Iterator[Any]:
        """Yield a new session for a transaction block, which must close it. `watch` is that of the block's request."""
        session = self.create(bind, close_resets_only=False)
        sync_session = getattr(session, "sync_session", session)
        watch = watch or SessionWatch()

        try:
            watch.has_savepoints = self.commit_as_savepoint
            watch.begin(sync_session)
            self.select_in(watch)
            if self.commit_as_savepoint:
                begin_savepoints(sync_session)

            with self.in_scope(session, is_handler=False):
                yield session
        finally:
            watch.release()

    def commit_block(self, session: Session) -> None:
        """Commit the synchronous form of such a session. Raises TransactionRequired if it cannot commit everything."""
        if (watch := watch_of(session)) is not None:
            watch.check_end()
        end_savepoints(session)

        if watch is not None:
            watch.release()  # `after_commit` listeners may use any session
        commit_session(session)

    def create(self, bind: Bind, **overrides: Any) -> Any:
        """Return a session that has not connected. It is async if `bind` is, even for a synchronous sessionmaker."""
        sync_class = self._managed_class(self._sync_class)
        options = {**self._maker.kw, **overrides, "bind": bind, "autobegin": True}
        options.pop("sync_session_class", None)
        if self.is_async != isinstance(bind, AsyncEngine | AsyncConnection):
            options.pop("binds", None)

        if isinstance(bind, AsyncEngine | AsyncConnection):
            session = (self.session_class if self.is_async else AsyncSession)(sync_session_class=sync_class, **options)
            sync_session = session.sync_session
        else:
            session = sync_class(**options)
            sync_session = session

        if not isinstance(sync_session, ManagedSession) or sync_session.bind is not _sync_form(bind):
            raise ConfigurationError(
                f"the session class {self.session_class.__name__} must pass its arguments to super().__init__ unchanged"
            )
        sync_session._application_bind = self._find_bind()
        return session

    def _has_created(self, session: Session, bind: Engine | Connection | None) -> bool:
        """Return whether a session is one of the application's own, on the same engine."""
        if bind is not session.bind:  # a second bind leads to another database
            return False
        return is_application_engine(bind) or (self._routes_itself and isinstance(session, self._sync_class))

    @contextmanager
    def in_scope(self, session: Session | AsyncSession, *, is_handler: bool) -> Iterator[None]:
        """Make a scoped session, such as Flask-SQLAlchemy's `db.session`, stand for this session in the block."""
        if self.scoped is None or self.is_async != isinstance(session, AsyncSession):
            yield
            return

        registry: Any = self.scoped.registry
        previous = registry() if registry.has() else None
        if isinstance(getattr(previous, "sync_session", previous), ManagedSession):
            raise ConfigurationError(SHARED_SCOPE)
        if previous is not None and not is_handler and (previous.in_transaction() or len(previous.identity_map)):
            raise ConfigurationError(SCOPE_IN_USE)

        registry.set(session)
        try:
            yield
        finally:
            if previous is None:
                registry.clear()
            else:
                registry.set(previous)

    @property
    def _sync_class(self) -> Any:
        if not self.is_async:
            return self.session_class

        # SQLAlchemy's recipe for the listeners of an async session puts a sessionmaker here
        found = self._maker.kw.get("sync_session_class") or self._maker.class_.sync_session_class
        return found.class_ if isinstance(found, sessionmaker) else found

    @property
    def _routes_itself(self) -> bool:
        """Whether only the `get_bind` of the class knows the engine, as in Flask-SQLAlchemy."""
        return self._maker.kw.get("bind") is None and self._sync_class.get_bind is not Session.get_bind

    def _find_bind(self) -> Engine | Connection | None:
        if not self.is_registered:
            return None

        bind = self._maker.kw.get("bind")
        if self._routes_itself:
            try:
                bind = self._maker().get_bind()
            except UnboundExecutionError:
                bind = None
            except Exception as error:  # the application's own code
                raise ConfigurationError(NO_ENGINE.format(error=str(error).partition("\n")[0])) from error

        if bind is None and len(engines := set((self._maker.kw.get("binds") or {}).values())) == 1:
            bind = engines.pop()
        if bind is None:
            return None

        note_application_engine(_sync_form(bind).engine)
        return _sync_form(bind)


def select_factory(
    factories: Mapping[bool, SessionFactory], session_class: type | None, *, is_async: bool
) -> SessionFactory | None:
    """Return the factory for a transaction, or None for reliamq's default session.

    Args:
        factories: The application's factories, by whether they are async.
        session_class: The subclass that the caller wants, after `check_session_class`.
        is_async: Whether the session is async. Sagas always are, and then use a synchronous sessionmaker too.
    """
    if factories:
        return factories.get(is_async) or factories[not is_async]
    return None if session_class in (None, Session, AsyncSession) else _factory_of(session_class)


def check_session_class(factories: Mapping[bool, SessionFactory], session_class: type, subject: str) -> None:
    """Raise ConfigurationError unless `subject` can get a session of this class, with the application's options."""
    is_async = issubclass(session_class, AsyncSession)
    name = f"{session_class.__module__}.{session_class.__name__}"
    if not factories:
        select_factory(factories, session_class, is_async=is_async)
    elif is_async not in factories:
        kind, missing = ("synchronous", "an async_sessionmaker") if is_async else ("async", "a sessionmaker")
        raise ConfigurationError(
            f"{subject} takes {name}, to which the engine and listeners of the application's {kind} sessions would not "
            f"apply; use {kind} sessions, or also call app.use_sessions with {missing}"
        )
    elif not issubclass(factories[is_async].session_class, session_class):
        raise ConfigurationError(
            f"{subject} takes {name}, but the sessionmaker in app.use_sessions creates another class; give the "
            f"sessionmaker class_={session_class.__name__}, or change the annotation"
        )


@cache
def _factory_of(session_class: Any) -> SessionFactory:
    maker = sessionmaker(class_=session_class, expire_on_commit=False)
    try:
        maker()
    except TypeError as error:
        raise ConfigurationError(
            f"cannot create a {session_class.__name__} from its class alone ({error}); pass its sessionmaker to "
            "app.use_sessions"
        ) from error
    return SessionFactory(maker, is_registered=False)


def _check_arguments(maker: Any, commit_as_savepoint: object, context: object) -> None:
    expected = "a sessionmaker, an async_sessionmaker or a scoped session, such as sessionmaker(engine) or db.session"
    need(isinstance(maker, sessionmaker | async_sessionmaker), "use_sessions: sessions", expected, maker)
    need(isinstance(commit_as_savepoint, bool), "use_sessions: commit_as_savepoint", "a bool", commit_as_savepoint)

    is_function = callable(context) and (isinstance(context, type) or not isinstance(context, AbstractContextManager))
    expected = "a function that returns a context manager, such as flask_app.app_context without parentheses"
    need(context is None or is_function, "use_sessions: context", expected, context)

    if maker.kw.get("twophase"):
        raise ConfigurationError("use_sessions: reliamq does not recover two-phase commits; remove twophase=True")


def _sync_form(bind: Any) -> Engine | Connection:
    if isinstance(bind, AsyncEngine):
        return bind.sync_engine
    return cast("Engine | Connection", bind.sync_connection if isinstance(bind, AsyncConnection) else bind)
