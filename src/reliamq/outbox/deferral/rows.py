"""Tracks the deferred rows of one transaction, so that each ends as if it had been inserted immediately (O1)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from reliamq.database import MYSQL
from reliamq.database.faults import codes_of
from reliamq.database.fence.statements import PLAIN_STATEMENT
from reliamq.database.safeguards.rollbacks import has_mysql_rolled_back
from reliamq.database.scanner import split_statements

__all__ = ["CHECK_CONSTRAINTS", "DeferredRows"]

CHECK_CONSTRAINTS = "SET CONSTRAINTS ALL IMMEDIATE"
"""Precedes the key locks of a commit on PostgreSQL, because a deferred foreign key can wait for a business row."""
MAX_BYTES = 64 * 2**20
"""A transaction with more locks its keys early, instead of keeping all of its messages in memory."""
ROW_BYTES = 2048  # beside the body
DATA_WORDS = {"(", "DELETE", "INSERT", "MERGE", "REPLACE", "SELECT", "UPDATE", "WITH"}


class _Savepoint(NamedTuple):
    name: str
    added: int
    inserted: int


class DeferredRows[R]:
    """The rows, in the order in which they were added.

    Args:
        dialect: SQLAlchemy's name for the database.
    """

    def __init__(self, dialect: str) -> None:
        self._dialect = dialect
        self._rows: list[R] = []
        self._inserted = 0  # an inserted row stays in the list if a rollback to a savepoint can undo only its INSERT
        self._bytes = 0
        self._savepoints: list[_Savepoint] = []
        self._is_inserting = False
        self._names = {"set_config"}  # it can select another schema or role

    @property
    def has_pending(self) -> bool:
        return self._inserted < len(self._rows) and not self._is_inserting

    @property
    def is_full(self) -> bool:
        return self._bytes > MAX_BYTES

    def add(self, row: R, table_name: str, body: bytes) -> None:
        self._rows.append(row)
        self._bytes += len(body) + ROW_BYTES
        self._names.add(table_name.lower())

    def insert_pending(self, insert: Callable[[Sequence[R]], None]) -> None:
        """Pass the pending rows to `insert`, if there are any. They stay pending if it fails."""
        if not self.has_pending:
            return

        self._is_inserting = True
        try:
            insert(self._rows[self._inserted :])
        finally:
            self._is_inserting = False

        del self._rows[self._savepoints[-1].added if self._savepoints else 0 :]
        self._inserted = len(self._rows)
        self._bytes = 0

    def must_insert_before(self, text: str) -> bool:
        """Return whether SQL text could read the pending rows, end the transaction, or change the session."""
        if not self.has_pending:
            return False

        lowered = text.lower()
        if any(name in lowered and re.search(rf"\b{re.escape(name)}\b", lowered) for name in self._names):
            return True
        if PLAIN_STATEMENT.fullmatch(text):
            return False

        statements = list(split_statements(text, self._dialect))
        return len(statements) > 1 or not all(tokens[0] in DATA_WORDS or _savepoint_of(tokens) for tokens in statements)

    def note_success(self, text: str) -> None:
        """Follow the savepoint commands in SQL text that has been executed."""
        if PLAIN_STATEMENT.fullmatch(text):
            return

        for tokens in split_statements(text, self._dialect):
            if (name := _savepoint_of(tokens)) is None:
                continue
            if tokens[0] == "SAVEPOINT":
                self._savepoints.append(_Savepoint(name, len(self._rows), self._inserted))
                continue

            savepoint = self._pop_savepoint(name)
            if tokens[0] == "ROLLBACK":
                del self._rows[savepoint.added :]
                self._inserted = savepoint.inserted
                self._savepoints.append(savepoint)
            elif not self._savepoints:
                del self._rows[: self._inserted]
                self._inserted = 0

    def note_failure(self, error: BaseException, fetch_value: Callable[[str], object]) -> None:
        """Discard the rows if MySQL has rolled back the transaction. PostgreSQL would refuse further statements."""
        if self._dialect in MYSQL and has_mysql_rolled_back(codes_of(error), fetch_value):
            self.discard()

    def discard(self) -> None:
        """Forget all rows, because the transaction was rolled back."""
        self._rows.clear()
        self._savepoints.clear()
        self._inserted = 0

    def _pop_savepoint(self, name: str) -> _Savepoint:
        while self._savepoints:
            if (savepoint := self._savepoints.pop()).name == name:
                return savepoint
        return _Savepoint(name, 0, 0)  # it is older than the first row


def _savepoint_of(tokens: list[str]) -> str | None:
    """Return the name of the savepoint that a statement creates, releases or rolls back to, or None."""
    if tokens[0] in ("SAVEPOINT", "RELEASE") or (tokens[0] == "ROLLBACK" and "TO" in tokens[:3]):
        return tokens[-1].strip('"`').upper()
    return None
