"""Native connections of psycopg, async and synchronous.

Commands that are sent through `connection.pgconn` cannot be checked, because psycopg's C code accepts no proxy in its
place. So each transaction sets a marker with `SET LOCAL`. The server reports when the marker is gone, which reveals the
end of the transaction without a round trip, even if a new one has begun.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any

import anyio
import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from reliamq.database.fence.lent_psycopg import LentAsyncConnection, LentConnection
from reliamq.database.fence.loan import Loan
from reliamq.database.native.link import ROLLBACK_SECONDS, Link

__all__ = ["AsyncPsycopgLink", "PsycopgLink"]

MARKER = b"default_transaction_read_only"
"""A setting that has no effect on the current transaction, and whose changes PostgreSQL 14 and newer report."""
IN_TRANSACTION = (TransactionStatus.INTRANS, TransactionStatus.INERROR)


class _PsycopgLink(Link):
    begin_sql = f"BEGIN; SET LOCAL {MARKER.decode()} = on"

    _loan: Loan | None = None
    _is_shut_down = False
    _expected_unmarked_status: int | None = None

    def has_ended(self) -> bool:
        return self.is_idle() or self._unmarked_status() not in (None, self._expected_unmarked_status)

    def note_checked_operation(self) -> None:
        """Accept that checked SQL has removed the marker, as an error or `RESET ALL` does."""
        self._expected_unmarked_status = self._unmarked_status()

    def _unmarked_status(self) -> int | None:
        """Return the status of the current transaction if it lacks the marker, and otherwise None."""
        pgconn = self.connection.pgconn
        status: int = pgconn.transaction_status
        return status if status in IN_TRANSACTION and pgconn.parameter_status(MARKER) != b"on" else None

    def is_idle(self) -> bool:
        pgconn = self.connection.pgconn
        return not self._is_shut_down and bool(
            pgconn.transaction_status == TransactionStatus.IDLE and not pgconn.pipeline_status
        )

    def is_busy(self) -> bool:
        pgconn = self.connection.pgconn
        if self.is_closed():
            return False
        return bool(pgconn.transaction_status == TransactionStatus.ACTIVE or pgconn.pipeline_status)

    def is_closed(self) -> bool:
        return self._is_shut_down or bool(self.connection.closed)

    def close(self) -> None:
        if self._loan is None or not self._loan.running:
            self.connection.pgconn.finish()
            return

        # Another task or thread is waiting on the descriptor, so its number must not be reused until that has failed
        self._is_shut_down = True
        self._loan.on_idle = self.close
        with (
            suppress(OSError, psycopg.OperationalError),  # the connection is lost already
            socket.socket(fileno=socket.dup(self.connection.fileno())) as duplicate,
        ):
            duplicate.shutdown(socket.SHUT_RDWR)

    def _copy(self, connection_class: type, loan: Loan) -> Any:
        """Return a shallow copy of the connection. Its cursors refer to the copy, and so does a new `row_factory`."""
        self._loan = loan
        self.note_checked_operation()
        lent: Any = object.__new__(connection_class)
        vars(lent).update(vars(self.connection), _reliamq_loan=loan, _reliamq_note_checked=self.note_checked_operation)
        return lent


class AsyncPsycopgLink(_PsycopgLink):
    """A `psycopg.AsyncConnection`."""

    async def set_up(self) -> None:
        self.connection.add_notice_handler(self.cancelled_wait.note_psycopg)
        await self.connection.set_autocommit(True)

    async def execute(self, text: str) -> str:
        cursor = await self.connection.execute(text, prepare=False)
        return str(cursor.statusmessage)

    async def show(self, setting: str) -> str:
        cursor = await self.connection.cursor(row_factory=tuple_row).execute(f"SHOW {setting}", prepare=False)
        return str((await cursor.fetchone())[0])

    async def roll_back(self) -> None:
        with anyio.move_on_after(ROLLBACK_SECONDS, shield=True):
            await self.connection.rollback()

    def lend(self, loan: Loan) -> Any:
        return self._copy(LentAsyncConnection, loan)


class PsycopgLink(_PsycopgLink):
    """A `psycopg.Connection`. Its coroutines block."""

    async def set_up(self) -> None:
        self.connection.add_notice_handler(self.cancelled_wait.note_psycopg)
        self.connection.autocommit = True

    async def execute(self, text: str) -> str:
        return str(self.connection.execute(text, prepare=False).statusmessage)

    async def show(self, setting: str) -> str:
        cursor = self.connection.cursor(row_factory=tuple_row)  # a hook may have changed the default
        return str(cursor.execute(f"SHOW {setting}", prepare=False).fetchone()[0])

    async def roll_back(self) -> None:
        self.connection.rollback()

    def lend(self, loan: Loan) -> Any:
        return self._copy(LentConnection, loan)
