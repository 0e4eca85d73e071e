"""Runs statements on a few shared connections, and says whether a statement that failed may have been committed."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import asyncpg

from reliamq.parts.closing import start_whole
from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted

CONNECT_SECONDS, ANSWER_SECONDS, CLOSE_SECONDS = 5.0, 10.0, 2.0
FAILURES = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
WRONG_NAME = (asyncpg.InvalidCatalogNameError, asyncpg.UndefinedObjectError, FileNotFoundError)
WRONG_URL = (*WRONG_NAME, asyncpg.InvalidAuthorizationSpecificationError, ValueError)  # also an untrusted certificate
# A plan that was made for an empty table is kept, and must not read a whole backlog later
BY_INDEX = "SET enable_seqscan=off; SET enable_bitmapscan=off; SET jit=off; SET plan_cache_mode=force_generic_plan"


class Unanswered(BrokerUnavailable):
    """A statement was sent, and nobody knows whether it is committed."""


class Line:
    """Wraps one connection.  direct: no pool such as PgBouncer is in between, so it can prepare and listen."""

    def __init__(self) -> None:
        self.connection: Any = None
        self.direct, self._warned, self._prepared = False, False, dict[str, Any]()

    async def open(self, dsn: str, hear: Callable[..., None] | None) -> None:
        async with asyncio.timeout(CONNECT_SECONDS):
            self.connection = await asyncpg.connect(dsn, statement_cache_size=0, target_session_attrs="primary")
            self.connection.add_log_listener(self._hear)
            self.direct = await self.connection.fetchval("SELECT pg_backend_pid()") == self.connection.get_server_pid()
            if self.direct:
                await self.connection.execute(BY_INDEX)
            if self.direct and hear is not None:
                await self.connection.add_listener("reliamq_broker", hear)

    async def close(self) -> None:
        """Close the connection.  The server is asked to cancel a statement that still runs, to free its locks."""
        if self.connection is not None:
            with suppress(*FAILURES):  # then the client has aborted the connection
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self.connection.close()

    def _hear(self, _: object, notice: Any) -> None:
        # If somebody cancels a commit that waits for a standby, PostgreSQL reports success, with this warning
        self._warned |= notice.severity_en == "WARNING"

    async def run(self, statement: str, *values: object) -> list[Any]:
        if self.direct and statement not in self._prepared:
            self._prepared[statement] = await self.connection.prepare(statement, name=f"reliamq_{len(self._prepared)}")
        self._warned = False
        fetch = self._prepared[statement].fetch if self.direct else partial(self.connection.fetch, statement)
        rows = await fetch(*values)
        if self._warned:
            raise ConnectionError("the commit came with a warning; a synchronous standby may lack it")
        return list(rows)


class Pool:
    """Opens up to ``size`` connections as they are needed.  url: for errors.  dsns: for the client, with secrets."""

    def __init__(self, url: str, dsns: Sequence[str], size: int) -> None:
        self.url, self._dsns, self._turns = url, list(dsns), asyncio.Semaphore(size)
        self._idle, self._closing = list[Line](), set[asyncio.Task[None]]()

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
        """Open a connection to the primary.  hear: is called with each notification.  Raises as :meth:`run` does."""
        dsns = list(self._dsns)
        while True:
            line, dsn = Line(), dsns.pop(0)
            try:
                with self._reaching(BrokerUnavailable, WRONG_URL):
                    await start_whole(line.open(dsn, hear), line.close, self.url)
                return line
            except Exception as error:
                self.discard(line)
                self._dsns.sort(key=dsn.__eq__)  # a silent first host takes all the time, so it is tried last now
                if not dsns or not isinstance(error.__cause__, TimeoutError):
                    raise

    async def run(self, statement: str, *values: object) -> list[Any]:
        """Run a statement, and return its rows.

        Raises Unanswered.  After any other BrokerUnavailable, or a ConfigurationError, the statement had no effect.
        Cancelled: it may be committed.
        """
        async with self._turns:
            self._idle = [line for line in self._idle if not line.connection.is_closed()]
            line = self._idle.pop() if self._idle else await self.connect()
            try:
                with self._reaching(Unanswered):
                    async with asyncio.timeout(ANSWER_SECONDS):
                        rows = await line.run(statement, *values)
            except BaseException:
                self.discard(line)
                raise
            self._idle.append(line)
            return rows

    def discard(self, line: Line) -> None:
        """Close a connection in the background."""
        closing = asyncio.create_task(line.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def aclose(self) -> None:
        while self._idle:
            self.discard(self._idle.pop())
        await asyncio.gather(*self._closing)
