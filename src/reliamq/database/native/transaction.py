"""Begins, commits and rolls back transactions on a native connection."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Self
from zlib import crc32

from reliamq.database.connecting.servers import NEW_SECONDS, REFUSES_WRITES
from reliamq.database.faults import IN_FAILED_TRANSACTION, codes_of
from reliamq.database.fence.loan import ENDED_EARLY, GONE, Loan
from reliamq.database.native.link import Link
from reliamq.database.native.pool import NativePool
from reliamq.database.native.sql import quoted, schemas_in
from reliamq.database.safeguards.replication import UnreplicatedCommit
from reliamq.database.session_state.tracking import COMMIT_AND_HOLD
from reliamq.spi import TransactionRequired

__all__ = ["NativeSource", "NativeTransaction", "Preparable"]

logger = logging.getLogger("reliamq.database")

NO_SUCH_CURSOR = "34000"  # PostgreSQL, appendix A
NOT_PREPARED = "26000"
CONNECTION_LOST = "nothing was committed, because the connection to the database was lost before the commit"
STILL_RUNNING = (
    "nothing was committed, because an operation on the connection was still running when the handler or block ended; "
    "wait for every task, COPY, stream and pipeline before returning"
)


class NativeSource(NamedTuple):
    """Where native transactions run: a pool, and the schema of a tenant if it has one."""

    pool: NativePool
    schema: str | None = None


class Preparable(NamedTuple):
    """A frequent statement that the server should plan only once for each connection.

    Attributes:
        name: Identifies `definition`.
        definition: What follows the name in `PREPARE`.
        arguments: The literals for its parameters, separated by commas.
        unprepared: Returns the whole statement, for a connection that cannot keep prepared statements.
    """

    name: str
    definition: str
    arguments: str
    unprepared: Callable[[], str]


class NativeTransaction:
    """Borrows a connection on first use. Leaving `async with` rolls back whatever is uncommitted, and releases it.

    Attributes:
        has_ended_early: Whether `commit` or `release` has found that the user's code ended the transaction.
    """

    def __init__(self, source: NativeSource) -> None:
        self.has_ended_early = False
        self._pool = source.pool
        self._schema = source.schema
        self._link: Link | None = None
        self._loan: Loan | None = None
        self._is_commit_sent = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        await self.release(error)

    async def begin(self, *statements: str | Preparable) -> None:
        """Begin a transaction and execute statements in it, all in one round trip."""
        # Pooled connections are not pinged. Instead, the first statement is repeated on a new connection
        while True:
            link = await self._connected()
            try:
                texts = [sql if isinstance(sql, str) else await _text_for(link, sql) for sql in statements]
                await link.execute("; ".join([link.begin_sql, *await self._enter_schema(link), *texts]))
                return
            except Exception as error:
                is_deallocated = NOT_PREPARED in codes_of(error)  # by a stored function
                if not link.is_reused or not (is_deallocated or _is_obsolete(link, error)):
                    raise
                link.close()
                self._pool.close_idle()
                await self.release()

    def lend(self) -> Any:
        """Return the connection for the user's code, which can use it until `commit` or `release`."""
        link = self._current()
        # Drivers cache prepared statements by their text, with the first schema's types
        suffix = "" if self._schema is None else f"\n/* {crc32(self._schema.encode())} */"
        self._loan = Loan(link.has_ended, suffix, link.state)
        self._loan.url = self._pool.url
        self._loan.schema = self._schema
        return link.lend(self._loan)

    async def execute(self, text: str) -> str:
        """Execute a statement before the user's code gets to run in the transaction, and return its status."""
        link = self._current()
        try:
            return await link.execute(text)
        finally:
            link.note_checked_operation()

    async def commit(self, *statements: str) -> None:
        """Execute statements and commit, in one round trip.

        Raises:
            TransactionRequired: The transaction has ended or failed, or the user's code is still using it.
            ConnectionError: The connection was lost before the commit was sent.
            UnreplicatedCommit: The wait for a synchronous standby was cancelled.
        """
        link = self._current()
        if self._end_loan(link):
            raise TransactionRequired(STILL_RUNNING)
        if link.is_closed():
            raise ConnectionError(CONNECTION_LOST)
        if self.has_ended_early:
            raise TransactionRequired(ENDED_EARLY)

        commit = COMMIT_AND_HOLD if link.state.taints_pooler else "COMMIT"
        self._is_commit_sent = True
        link.cancelled_wait.is_reported = False
        try:
            status = await link.execute("; ".join([*statements, commit]))
        except Exception as error:
            if NO_SUCH_CURSOR in codes_of(error):
                self.has_ended_early = True
                raise TransactionRequired(ENDED_EARLY) from error
            if IN_FAILED_TRANSACTION in codes_of(error):
                raise TransactionRequired(GONE) from error
            raise

        if link.cancelled_wait.is_reported:
            raise UnreplicatedCommit
        if status == "ROLLBACK":  # PostgreSQL's answer to the COMMIT of a failed transaction
            raise TransactionRequired(GONE)

        callbacks = {} if self._loan is None else self._loan.on_commit
        while callbacks:
            callbacks.popitem()[1]()

    @property
    def is_commit_unknown(self) -> bool:
        """Whether the connection was lost during `commit`."""
        return self._is_commit_sent and self._link is not None and self._link.is_closed()

    async def release(self, error: BaseException | None = None) -> None:
        """Roll back and return the connection, if there is one. `error` is the exception that ended the work."""
        link = self._link
        if link is None:
            return

        self._link = None
        self._is_commit_sent = False
        is_cancelled = error is not None and not isinstance(error, Exception)
        is_reusable = False
        try:
            if not self._end_loan(link) and not link.is_closed() and not link.state.taints_pooler:
                if is_cancelled or not link.is_idle():
                    await link.roll_back()
                # The driver's cancel request could arrive late, and hit the next transaction
                is_reusable = not is_cancelled and not _is_obsolete(link, error)
        except Exception as failure:  # closing the connection rolls back too
            logger.debug("closing a connection whose rollback failed: %r", failure)
        finally:
            if not is_reusable:
                link.close()
            self._pool.release(link, error)

    def _end_loan(self, link: Link) -> bool:
        """Take the connection away from the user's code, and return whether an operation is still running on it."""
        if self._loan is None:
            return link.is_busy()
        if not self._loan.is_over:
            self._loan.is_over = True
            self.has_ended_early = not self._loan.running and link.has_ended()
        return self._loan.running > 0 or link.is_busy()

    async def _connected(self) -> Link:
        if self._link is None:
            self._link = await self._pool.acquire()
        return self._link

    def _current(self) -> Link:
        if self._link is None:
            raise TransactionRequired(GONE)
        return self._link

    async def _enter_schema(self, link: Link) -> list[str]:
        if self._schema is None:
            return []

        # SET and SHOW take no snapshot. After a SELECT of set_config(), the user could not run SET TRANSACTION
        if link.search_path is None:
            link.search_path = schemas_in(await link.show("search_path"))
        return [f"SET LOCAL search_path TO {', '.join([quoted(self._schema), *link.search_path])}"]


async def _text_for(link: Link, statement: Preparable) -> str:
    """Return the SQL that executes a statement. The first call for a connection prepares it."""
    if link.prepared is None:
        return statement.unprepared()

    if statement.name not in link.prepared:
        await link.execute(f"PREPARE {statement.name} {statement.definition}")
        link.prepared.add(statement.name)
    return f"EXECUTE {statement.name}({statement.arguments})"


def _is_obsolete(link: Link, error: BaseException | None) -> bool:
    """Return whether a connection is lost, or leads to a server that has become read-only in a failover."""
    if link.is_closed():
        return True
    # Keep a new connection, because its replacement would be read-only too
    is_read_only = error is not None and not codes_of(error).isdisjoint(REFUSES_WRITES)
    return is_read_only and time.monotonic() - link.connected_at >= NEW_SECONDS
