"""Remembers what a helper's deferred commit has changed or locked, to recognize statements that depend on it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise, takewhile

from sqlalchemy import Connection

from reliamq.database.fence.statements import cached_if_short, may_write
from reliamq.database.scanner import split_statements

__all__ = ["ChangedTables"]

ANY_TABLE = "*"
WRITING_WORDS = {"DELETE", "INSERT", "MERGE", "REPLACE", "UPDATE"}
AFTER_TABLES = {"(", "DEFAULT", "RETURNING", "SELECT", "SET", "USING", "VALUES", "WHERE"}
BESIDE_TABLES = {",", ".", "AS", "FROM", "IGNORE", "INTO", "JOIN", "ON", "ONLY"}
LOCKING_CLAUSES = {("FOR", "KEY"), ("FOR", "NO"), ("FOR", "SHARE"), ("FOR", "UPDATE"), ("SHARE", "MODE")}

MYSQL_VIEWS = "SELECT table_schema, table_name, table_schema = DATABASE() FROM information_schema.views"
VIEWS = {
    "postgresql": (
        "SELECT nspname, relname, pg_table_is_visible(c.oid) "
        "FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace "
        "WHERE relkind = 'v' AND nspname NOT IN ('pg_catalog', 'information_schema')"
    ),
    "mysql": MYSQL_VIEWS,
    "mariadb": MYSQL_VIEWS,
    "sqlite": "SELECT 'main', name, 1 FROM sqlite_master WHERE type = 'view'",
}
"""Lists the schema and the name of each view, and whether a statement can omit that schema."""


class ChangedTables:
    """The effects of some statements of one transaction.

    Attributes:
        names: The tables that they have written, in upper case. Changes by triggers and cascades are unknown.
        has_locks: Whether they hold any lock that a writer could wait for.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.has_locks = False
        self._views: dict[Connection, list[set[str]]] = {}

    def note_statement(self, text: str, dialect: str) -> None:
        if _takes_locks(text, dialect):
            self.has_locks = True
            self.names |= _written_tables(text, dialect)

    def update(self, other: ChangedTables) -> None:
        self.names |= other.names
        self.has_locks |= other.has_locks

    def affect(self, text: str, connection: Connection) -> bool:
        """Return whether a statement on another connection could wait for these changes, or miss them."""
        dialect = connection.dialect.name
        if self.has_locks and _takes_locks(text, dialect):
            return True
        if not self.names:
            return False

        words = {_unquoted(token) for tokens in split_statements(text, dialect) for token in tokens}
        if ANY_TABLE in self.names:
            return "FROM" in words
        return not words.isdisjoint(self.names) or self._may_read_view(words, connection)

    def _may_read_view(self, words: set[str], connection: Connection) -> bool:
        """A view can show any table under its own name."""
        if words.isdisjoint(("FROM", "TABLE")):  # no query may precede SET TRANSACTION
            return False

        if connection not in self._views:
            self._views[connection] = _fetch_views(connection)
        return any(view <= words for view in self._views[connection])


@cached_if_short
def _takes_locks(text: str, dialect: str) -> bool:
    if may_write(text, dialect) or "advisory_xact_lock" in text.lower():
        return True
    return any(not LOCKING_CLAUSES.isdisjoint(pairwise(tokens)) for tokens in split_statements(text, dialect))


@cached_if_short
def _written_tables(text: str, dialect: str) -> frozenset[str]:
    names = frozenset(name for tokens in split_statements(text, dialect) for name in _targets(tokens))
    return frozenset([ANY_TABLE]) if not names and may_write(text, dialect) else names


def _targets(tokens: list[str]) -> Iterator[str]:
    for index, word in enumerate(tokens):
        if word in WRITING_WORDS and (index == 0 or tokens[index - 1] in ("(", ")")):
            clause = list(takewhile(lambda token: token not in AFTER_TABLES, tokens[index + 1 :]))
            for token, following in pairwise([*clause, ""]):
                if token not in BESIDE_TABLES and following != ".":
                    yield _unquoted(token)


def _unquoted(token: str) -> str:
    return token.strip('"`[]').upper()


def _fetch_views(connection: Connection) -> list[set[str]]:
    """Return the words that a statement needs to name each view."""
    with closing(connection.connection.cursor()) as cursor:  # SQLAlchemy would have this query checked too
        cursor.execute(VIEWS[connection.dialect.name])
        rows = cursor.fetchall()
    return [{name.upper()} if is_visible else {schema.upper(), name.upper()} for schema, name, is_visible in rows]
