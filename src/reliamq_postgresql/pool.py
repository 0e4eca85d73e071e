"""Runs statements on a few shared connections, and says whether a statement that failed may have been committed."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from math import inf
from typing import Any

import asyncpg

from reliamq.parts.closing import start_whole
from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted

logger = logging.getLogger("reliamq.postgresql")
WARNING_INTERVAL_SECONDS = 60.0
CONNECT_SECONDS, ANSWER_SECONDS, CLOSE_SECONDS = 5.0, 10.0, 2.0
FAILURES = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
WRONG_NAME = (asyncpg.InvalidCatalogNameError, asyncpg.UndefinedObjectError, FileNotFoundError)
WRONG_URL = (*WRONG_NAME, asyncpg.InvalidAuthorizationSpecificationError, ValueError)  # also an untrusted certificate
# A plan that was made for an empty table is kept, and must not read a whole backlog later
BY_INDEX = "SET enable_seqscan=off; SET enable_bitmapscan=off; SET jit=off; SET plan_cache_mode=force_generic_plan"
# The statements rely on row locks. At a stricter level, concurrent writers would roll each other back.
READ_COMMITTED = "SET default_transaction_isolation = 'read committed'"
# A client that freezes or vanishes before its COMMIT would keep its row locks, and block all other publishers
BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '5s'"
# By default, the sessions of a client that has vanished count against max_connections for more than two hours
KEEPALIVES = """SELECT set_config(name, most::text, false)
FROM (VALUES ('tcp_keepalives_idle', 10), ('tcp_keepalives_interval', 5), ('tcp_keepalives_count', 4),
    ('tcp_user_timeout', 30000)) AS limits (name, most)
WHERE current_setting(name, true)::integer NOT BETWEEN 1 AND most"""
SESSION = "SELECT pg_backend_pid(), current_setting('default_transaction_isolation')"
REPLICATION = "SELECT current_setting('synchronous_standby_names') <> '', pg_conf_load_time(), clock_timestamp()"
NOT_REPLICATED = (
    "synchronous_standby_names is empty, so the write would not be replicated; restore the synchronous standby, "
    'or set durability = "fsynced"'
)


class Unanswered(BrokerUnavailable):
    """A statement was sent, and nobody knows whether it is committed."""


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


class Line:
    """Wraps one connection.  direct: no pool such as PgBouncer is in between, so it can prepare and listen."""

    def __init__(self, log_warning: Callable[[str], None]) -> None:
        self.connection: Any = None
        self._log_warning = log_warning
        self._needs_transaction = False
        self.direct, self._warned, self._prepared = False, False, dict[str, Any]()

    async def open(self, dsn: str, hear: Callable[..., None] | None) -> None:
        async with asyncio.timeout(CONNECT_SECONDS):
            self.connection = await asyncpg.connect(dsn, statement_cache_size=0, target_session_attrs="primary")
            self.connection.add_log_listener(self._hear)
            process_id, isolation = await self.connection.fetchrow(SESSION)
            self.direct = process_id == self.connection.get_server_pid()
            # Behind a pooler a session setting would leak to other clients, so each transaction names its level
            self._needs_transaction = not self.direct and isolation != "read committed"
            if self.direct:
                await self.connection.execute(f"{BY_INDEX}; {READ_COMMITTED}; {KEEPALIVES}")
            if self.direct and hear is not None:
                await self.connection.add_listener("reliamq_broker", hear)

    async def close(self) -> None:
        """Close the connection.  The server is asked to cancel a statement that still runs, to free its locks."""
        if self.connection is not None:
            with suppress(*FAILURES):  # then the client has aborted the connection
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self.connection.close()

    def _hear(self, _: object, notice: Any) -> None:
        if notice.severity_en != "WARNING":
            return

        # If a commit is cancelled while it waits for a standby, PostgreSQL reports success, with a warning.
        # That warning has no SQLSTATE of its own and its text may be translated, so the source file identifies it.
        if notice.server_source_filename == "syncrep.c" or "synchronous replication" in notice.message:
            self._warned = True
        else:
            self._log_warning(notice.message)

    async def run(self, statement: str, *values: object) -> list[Any]:
        self._warned = False
        if self._needs_transaction:
            await self.connection.execute(BEGIN)
            rows = await self._fetch(statement, *values)  # after an error the pool closes the connection
            await self.connection.execute("COMMIT")
        else:
            rows = await self._fetch(statement, *values)

        if self._warned:
            raise ConnectionError("the wait for replication was cancelled; a synchronous standby may lack it")
        return rows

    async def _fetch(self, statement: str, *values: object) -> list[Any]:
        if self.direct and statement not in self._prepared:
            self._prepared[statement] = await self.connection.prepare(statement, name=f"reliamq_{len(self._prepared)}")
        fetch = self._prepared[statement].fetch if self.direct else partial(self.connection.fetch, statement)
        return list(await fetch(*values))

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
    """Opens up to `size` connections as they are needed.  url: for errors.  dsns: for the client, with secrets."""

    def __init__(self, url: str, dsns: Sequence[str], size: int, replication: Replication) -> None:
        self.url, self._dsns, self._turns = url, list(dsns), asyncio.Semaphore(size)
        self._idle, self._closing = list[Line](), set[asyncio.Task[None]]()
        self._replication = replication
        self._listener: Line | None = None
        self._warned_at = -inf
        self.connects = 0

    def _log_warning(self, message: str) -> None:
        """Log a warning of the server. Some come with every transaction, so they are rate limited."""
        now = time.monotonic()
        if now - self._warned_at >= WARNING_INTERVAL_SECONDS:
            self._warned_at = now
            logger.warning("%s: the server warns: %s", self.url, message)

    @contextmanager
    def _reaching(self, unknown: type[BrokerUnavailable], wrong: tuple[type[Exception], ...] = ()) -> Iterator[None]:
        """Turn the client's errors into reliamq's.  unknown: is raised unless the server has rolled back."""
        try:
            yield
        except wrong as error:
            raise ConfigurationError(f"{self.url}: {error}; correct the URL") from error
        except asyncpg.InsufficientPrivilegeError as error:
            raise NotPermitted(self.url, str(error), "the page on PostgreSQL says what to grant") from error
        except FAILURES as error:
            rolled_back = getattr(error, "severity_en", "") == "ERROR" and getattr(error, "sqlstate", "")[:2] != "08"
            kind = BrokerUnavailable if rolled_back else unknown
            raise kind(self.url, str(error) or "no answer in time") from error

    async def connect(self, hear: Callable[..., None] | None = None) -> Line:
        """Open a connection to the primary.  hear: is called with each notification.  Raises as `run` does."""
        dsns = list(self._dsns)
        while True:
            line, dsn = Line(self._log_warning), dsns.pop(0)
            try:
                with self._reaching(BrokerUnavailable, WRONG_URL):
                    await start_whole(line.open(dsn, hear), line.close, self.url)
                if hear is not None:
                    self._listener = line
                self.connects += 1
                return line
            except Exception as error:
                self.discard(line)
                self._dsns.sort(key=dsn.__eq__)  # a silent first host takes all the time, so it is tried last now
                # asyncpg gives up at a host that is silent, or that answers with an error such as "too many clients"
                host_failed = isinstance(error.__cause__, TimeoutError | asyncpg.PostgresError)
                if not dsns or not host_failed or not isinstance(error, BrokerUnavailable):
                    raise

    async def run(self, statement: str, *values: object, durable: bool = False) -> list[Any]:
        """Run a statement, and return its rows.  durable: it is a write that must be replicated, if that is required.

        Raises Unanswered.  After any other BrokerUnavailable, or a ConfigurationError, the statement had no effect.
        Cancelled: it may be committed.
        """
        async with self._turns:
            self._idle = [line for line in self._idle if not line.connection.is_closed()]
            line = self._idle.pop() if self._idle else await self.connect()
            try:
                with self._reaching(Unanswered):
                    async with asyncio.timeout(ANSWER_SECONDS):
                        if durable and self._replication.required:
                            rows = await self._run_replicated(line, statement, *values)
                        else:
                            rows = await line.run(statement, *values)
            except BaseException as error:
                self.discard(line)
                if isinstance(error.__cause__, TimeoutError):
                    self._discard_unused()
                raise
            self._idle.append(line)
            return rows

    async def _run_replicated(self, line: Line, statement: str, *values: object) -> list[Any]:
        before = await line.replication_state()
        if not before.is_synchronous:
            raise BrokerUnavailable(self.url, NOT_REPLICATED)

        rows = await line.run(statement, *values)
        await line.verify_synchronous_since(before)
        return rows

    def _discard_unused(self) -> None:
        """Close the idle and listening connections, which cannot notice that their host has gone silent."""
        while self._idle:
            self.discard(self._idle.pop())

        if self._listener is not None:
            self.discard(self._listener)
            self._listener = None

    def discard(self, line: Line) -> None:
        """Close a connection in the background."""
        closing = asyncio.create_task(line.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def aclose(self) -> None:
        while self._idle:
            self.discard(self._idle.pop())
        await asyncio.gather(*self._closing)
