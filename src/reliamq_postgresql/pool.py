"""A connection pool that distinguishes statements that were rolled back from those that may have committed."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import asyncpg

from reliamq.parts.closing import start_whole
from reliamq.parts.credentials import Credentials, reporting_login
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import note_reply
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.pool_growth import PoolGrowth, TaskQueue
from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted
from reliamq_postgresql.settings import PostgresqlSettings

logger = logging.getLogger("reliamq.postgresql")

CONNECT_SECONDS = 5.0
STATEMENT_SECONDS = 10.0
CLOSE_SECONDS = 2.0
IDLE_SECONDS = 30.0
"""A connection beyond those that the pool keeps is closed after this time without a statement."""
BACKGROUND_WAIT_SECONDS = 1.0
"""How long a statement that is not urgent waits for a kept connection, before it may open another."""

CLIENT_ERRORS = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
URL_ERRORS = (
    asyncpg.InvalidCatalogNameError,
    asyncpg.UndefinedObjectError,
    FileNotFoundError,
    asyncpg.InvalidAuthorizationSpecificationError,
    ValueError,  # includes an untrusted certificate
)

# A plan that was prepared for an empty table stays cached, and must not scan a whole backlog later
FORCE_INDEX_SCANS = (
    "SET enable_seqscan=off; SET enable_bitmapscan=off; SET jit=off; SET plan_cache_mode=force_generic_plan"
)
# The statements rely on row locks. At a stricter level, concurrent writers would roll each other back.
READ_COMMITTED = "SET default_transaction_isolation = 'read committed'"
# A client that freezes or vanishes before its COMMIT would keep its row locks, and block all other publishers
BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '5s'"
# By default, the sessions of a client that has vanished count against max_connections for more than two hours
KEEPALIVES = """
SELECT set_config(name, most::text, false)
FROM (
  VALUES
    ('tcp_keepalives_idle', 10),
    ('tcp_keepalives_interval', 5),
    ('tcp_keepalives_count', 4),
    ('tcp_user_timeout', 30000)
) AS limits (name, most)
WHERE current_setting(name, true)::integer NOT BETWEEN 1 AND most
"""
SESSION = "SELECT pg_backend_pid(), current_setting('default_transaction_isolation')"
REPLICATION = "SELECT current_setting('synchronous_standby_names') <> '', pg_conf_load_time(), clock_timestamp()"
NOT_REPLICATED = (
    "synchronous_standby_names is empty, so the write would not be replicated; restore the synchronous standby, "
    'or set durability = "fsynced"'
)


class CommitInDoubt(BrokerUnavailable):
    """A statement was sent, and it is unknown whether it has committed."""


@dataclass
class Replication:
    """Whether a write counts as stored only after it has waited for a synchronous standby."""

    required: bool = False


@dataclass(frozen=True, slots=True)
class ReplicationState:
    """What a session reports about replication.

    Attributes:
        is_synchronous: Whether `synchronous_standby_names` is set.
        loaded_at: When the session last loaded the server's configuration.
        read_at: The server's time.
    """

    is_synchronous: bool
    loaded_at: datetime
    read_at: datetime


class Session:
    """One connection to the server.

    Attributes:
        connection: The asyncpg connection, once it is open.
        direct: Whether there is no pooler such as PgBouncer in between, so that prepared statements and `LISTEN` work.
        used_at: The monotonic time at which it returned to the pool.
    """

    def __init__(self, log_warning: Callable[[str], None], proxy_keeps_sessions: bool) -> None:
        self.connection: Any = None
        self.direct = proxy_keeps_sessions
        self.used_at = 0.0
        self._log_warning = log_warning
        self._needs_transaction = False
        self._replication_cancelled = False
        self._prepared: dict[str, Any] = {}

    async def open(
        self, dsn: str, credentials: Credentials | None, on_notification: Callable[..., None] | None
    ) -> None:
        login = {} if credentials is None else {"user": credentials.user, "password": credentials.password}
        async with asyncio.timeout(CONNECT_SECONDS):
            self.connection = await asyncpg.connect(
                dsn, statement_cache_size=0, target_session_attrs="primary", **login
            )
            self.connection.add_log_listener(self._on_notice)

            process_id, isolation = await self.connection.fetchrow(SESSION)
            self.direct = self.direct or process_id == self.connection.get_server_pid()
            # Behind a pooler a session setting would leak to other clients, so each transaction names its level
            self._needs_transaction = not self.direct and isolation != "read committed"

            if self.direct:
                await self.connection.execute(f"{FORCE_INDEX_SCANS}; {READ_COMMITTED}; {KEEPALIVES}")
            if self.direct and on_notification is not None:
                await self.connection.add_listener("reliamq_broker", on_notification)

    async def close(self) -> None:
        """Close the connection, and ask the server to cancel any running statement, so that it releases its locks."""
        if self.connection is not None:
            with suppress(*CLIENT_ERRORS):  # then the client has aborted the connection
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self.connection.close()

    def _on_notice(self, _: object, notice: Any) -> None:
        if notice.severity_en != "WARNING":
            return

        # If a commit is cancelled while it waits for a standby, PostgreSQL reports success, with a warning.
        # That warning has no SQLSTATE of its own and its text may be translated, so the source file identifies it.
        if notice.server_source_filename == "syncrep.c" or "synchronous replication" in notice.message:
            self._replication_cancelled = True
        else:
            self._log_warning(notice.message)

    async def run(self, statement: str, *values: object) -> list[Any]:
        self._replication_cancelled = False
        if self._needs_transaction:
            await self.connection.execute(BEGIN)
            rows = await self._fetch(statement, *values)  # after an error the pool closes the connection
            await self.connection.execute("COMMIT")
        else:
            rows = await self._fetch(statement, *values)

        note_reply()
        if self._replication_cancelled:
            raise ConnectionError("the wait for replication was cancelled; a synchronous standby may lack it")
        return rows

    async def _fetch(self, statement: str, *values: object) -> list[Any]:
        if not self.direct:
            return list(await self.connection.fetch(statement, *values))

        if statement not in self._prepared:
            self._prepared[statement] = await self.connection.prepare(statement, name=f"reliamq_{len(self._prepared)}")
        return list(await self._prepared[statement].fetch(*values))

    async def replication_state(self) -> ReplicationState:
        (row,) = await self._fetch(REPLICATION)
        return ReplicationState(*row)

    async def verify_synchronous_since(self, before: ReplicationState) -> None:
        """Raise ConnectionError unless synchronous replication was on all the time since `before` was read.

        Emptying `synchronous_standby_names` releases waiting commits without a warning. The setting may have been
        restored since, so any reload of the configuration leaves the commit in doubt.
        """
        try:
            after = await self.replication_state()
        except asyncpg.PostgresError as error:  # it must not be taken for a rollback of the write
            raise ConnectionError(f"cannot verify that the commit was replicated: {error}") from error

        # The server's clock can step back, so the order of two times alone proves no reload. It matters only behind a
        # pooler, where different sessions may have answered, each with a load time of its own.
        has_reloaded = after.loaded_at != before.loaded_at and (self.direct or after.loaded_at > before.read_at)
        if not after.is_synchronous or has_reloaded:
            raise ConnectionError("the server reloaded its configuration during the commit; a standby may lack it")


class Pool:
    """Opens connections on demand, and closes those that are no longer needed.

    Args:
        url: The URL without secrets, for errors.
        dsns: The connection strings for asyncpg, with secrets. They differ only in the order of the hosts.
        settings: The pool's size, the source of credentials that are not in `dsns`, and the kind of proxy.
        replication: Whether durable writes must wait for a synchronous standby.
    """

    def __init__(self, url: str, dsns: Sequence[str], settings: PostgresqlSettings, replication: Replication) -> None:
        self.url = url
        self.size = settings.connections
        self._proxy_keeps_sessions = settings.proxy_keeps_sessions
        self._source = settings.credential_source
        self._dsns = list(dsns)
        self._slots = asyncio.Semaphore(self.size)
        # Urgent statements queue here and not for the slots, so that a heartbeat does not wait behind all of them
        self._urgent_slots = asyncio.Semaphore(self.size)
        self._kept = 1
        self._background_slots = asyncio.Semaphore(self._kept)
        self._idle: list[Session] = []  # the most recently used is last, and is used next
        self._in_use = 0
        self._growth = PoolGrowth(self, TaskQueue(), seconds=CONNECT_SECONDS, report=self._log_wait)
        self._shrink_timer: asyncio.TimerHandle | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self._replication = replication
        self._listener: Session | None = None
        self._warning_throttle = LogThrottle()
        self.connects = 0

    def keep(self, count: int) -> None:
        """Never shrink below this many connections."""
        while self._kept < count:
            self._kept += 1
            self._background_slots.release()

    def has_open(self) -> bool:
        return bool(self._in_use) or self.has_idle()

    def has_idle(self) -> bool:
        return any(not session.connection.is_closed() for session in self._idle)

    def _log_wait(self, error: Exception) -> None:
        if self._warning_throttle.admit("wait"):
            logger.warning("cannot open another connection, so the open ones are shared: %s", summarize_error(error))

    def _log_warning(self, message: str) -> None:
        """Log a warning of the server. Some come with every transaction, so they are rate limited."""
        if self._warning_throttle.admit():
            logger.warning("%s: the server warns: %s", self.url, message)

    @contextmanager
    def _translate_errors(
        self, in_doubt: type[BrokerUnavailable], url_errors: tuple[type[Exception], ...] = ()
    ) -> Iterator[None]:
        """Translate the client's errors into reliamq's.

        Args:
            in_doubt: The error to raise unless the server has certainly rolled back.
            url_errors: The errors that mean that the URL is wrong.
        """
        try:
            yield
        except url_errors as error:
            raise ConfigurationError(f"{self.url}: {error}; correct the URL") from error
        except asyncpg.InsufficientPrivilegeError as error:
            raise NotPermitted(self.url, str(error), "the page on PostgreSQL says what to grant") from error
        except CLIENT_ERRORS as error:
            rolled_back = getattr(error, "severity_en", "") == "ERROR" and getattr(error, "sqlstate", "")[:2] != "08"
            kind = BrokerUnavailable if rolled_back else in_doubt
            raise kind(self.url, str(error) or "no answer in time") from error

    async def connect(self, on_notification: Callable[..., None] | None = None) -> Session:
        """Open a connection to the primary. With `on_notification`, it listens. It raises the same errors as `run`."""
        with self._translate_errors(BrokerUnavailable):
            credentials = None if self._source is None else await self._source.get()

        dsns = list(self._dsns)
        while True:
            session = Session(self._log_warning, self._proxy_keeps_sessions)
            dsn = dsns.pop(0)
            try:
                with (
                    self._translate_errors(BrokerUnavailable, URL_ERRORS),
                    reporting_login(self._source, self.url, _is_rejected_login),
                ):
                    await start_whole(session.open(dsn, credentials, on_notification), session.close, self.url)
                if on_notification is not None:
                    self._listener = session
                self.connects += 1
                return session
            except Exception as error:
                self.discard(session)
                self._dsns.sort(key=dsn.__eq__)  # an unresponsive first host uses up the timeout, so try it last

                # asyncpg gives up at a host that is unresponsive, or that returns an error such as "too many clients"
                host_failed = isinstance(error.__cause__, TimeoutError | asyncpg.PostgresError)
                if not dsns or not host_failed or not isinstance(error, BrokerUnavailable):
                    raise

    async def run(self, statement: str, *values: object, durable: bool = False, urgent: bool = False) -> list[Any]:
        """Run a statement in its own transaction, and return its rows. If the call is cancelled, it may have committed.

        Args:
            statement: The SQL.
            *values: Its parameters.
            durable: Whether it is a write that must be replicated, if replication is required.
            urgent: Whether messages wait for it, so that the pool grows at once if no connection is free.

        Raises:
            CommitInDoubt: The statement may have committed.
            BrokerUnavailable: In all other cases, the statement had no effect.
            ConfigurationError: The statement had no effect.
        """
        async with self._urgent_slots if urgent else self._background_slot(), self._slots:
            session = await self._growth.acquire(self._take_or_connect)
            self._in_use += 1

            try:
                with self._translate_errors(CommitInDoubt):
                    async with asyncio.timeout(STATEMENT_SECONDS):
                        if durable and self._replication.required:
                            rows = await self._run_replicated(session, statement, *values)
                        else:
                            rows = await session.run(statement, *values)
            except BaseException as error:
                self.discard(session)
                if isinstance(error.__cause__, TimeoutError):
                    self._discard_unused()
                raise
            finally:
                self._in_use -= 1

            session.used_at = time.monotonic()
            self._idle.append(session)
            if self._shrink_timer is None:
                self._shrink()
            return rows

    async def _take_or_connect(self) -> Session:
        self._idle = [session for session in self._idle if not session.connection.is_closed()]
        return self._idle.pop() if self._idle else await self.connect()

    @asynccontextmanager
    async def _background_slot(self) -> AsyncIterator[None]:
        """Keep the periodic statements of an idle process from growing the pool whenever they coincide."""
        has_slot = False
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(BACKGROUND_WAIT_SECONDS):
                    has_slot = await self._background_slots.acquire()
            yield
        finally:
            if has_slot:
                self._background_slots.release()

    def _shrink(self) -> None:
        """Close the surplus connections that have been idle for long enough, and set a timer for the next."""
        self._shrink_timer = None
        while len(self._idle) > self._kept:
            if (left := self._idle[0].used_at + IDLE_SECONDS - time.monotonic()) > 0:
                self._shrink_timer = asyncio.get_running_loop().call_later(left, self._shrink)
                return
            self.discard(self._idle.pop(0))

    async def _run_replicated(self, session: Session, statement: str, *values: object) -> list[Any]:
        before = await session.replication_state()
        if not before.is_synchronous:
            raise BrokerUnavailable(self.url, NOT_REPLICATED)

        rows = await session.run(statement, *values)
        await session.verify_synchronous_since(before)
        return rows

    def _discard_unused(self) -> None:
        """Close the idle and listening connections, which cannot notice that their host has stopped responding."""
        while self._idle:
            self.discard(self._idle.pop())

        if self._listener is not None:
            self.discard(self._listener)
            self._listener = None

    def discard(self, session: Session) -> None:
        """Close a connection in the background."""
        closing = asyncio.create_task(session.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def aclose(self) -> None:
        if self._shrink_timer is not None:
            self._shrink_timer.cancel()
        while self._idle:
            self.discard(self._idle.pop())
        await asyncio.gather(*self._closing)


def _is_rejected_login(error: Exception) -> bool:
    if isinstance(error, asyncpg.ProtocolViolationError):  # as PgBouncer reports a wrong password
        return "authentication failed" in str(error)
    return isinstance(error, asyncpg.InvalidAuthorizationSpecificationError)
