"""Recognizes SQL text that would end a transaction which belongs to reliamq, or would write outside it."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache, wraps
from itertools import pairwise
from typing import Concatenate

from reliamq.database.scanner import split_statements
from reliamq.database.schema.tables import MYSQL

__all__ = ["PLAIN_STATEMENT", "cached_if_short", "ends_transaction", "may_write"]

PLAIN_STATEMENT = re.compile(r"\s*(?:SELECT|INSERT|UPDATE|DELETE|WITH)\s(?>[^;]*);?\s*", re.IGNORECASE)
"""Matches nearly all text that handlers execute, without a scan."""
MAX_CACHED_LENGTH = 4096

CONTROL_WORDS = {"ABORT", "BEGIN", "COMMIT", "END", "START"}
MYSQL_CONTROL_WORDS = {
    *("BEGIN", "COMMIT", "START"),
    # These commit implicitly
    *("ALTER", "CACHE", "CHECK", "FLUSH", "GRANT", "INSTALL", "LOCK", "OPTIMIZE"),
    *("RENAME", "REPAIR", "RESET", "REVOKE", "TRUNCATE", "UNINSTALL"),
}
WRITING_WORDS = {"DELETE", "INSERT", "MERGE", "UPDATE"}
HARMLESS_WORDS = {
    *("(", "DESCRIBE", "EXPLAIN", "SELECT", "SHOW", "TABLE", "VALUES", "WITH"),
    *("BEGIN", "PRAGMA", "RELEASE", "RESET", "ROLLBACK", "SAVEPOINT", "SET", "START", "USE"),
}
ENABLES_AUTOCOMMIT = re.compile(r" (?:@@)?AUTOCOMMIT (?:: )?= (?!(?:0|'?OFF|FALSE)\b)", re.IGNORECASE)


def cached_if_short[**P, R](function: Callable[Concatenate[str, P], R]) -> Callable[Concatenate[str, P], R]:
    """Cache a function whose first argument is SQL text, except for long texts."""
    cached: Callable[..., R] = lru_cache(maxsize=512)(function)

    @wraps(function)
    def call(text: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return (cached if len(text) <= MAX_CACHED_LENGTH else function)(text, *args, **kwargs)

    return call


@cached_if_short
def ends_transaction(text: str, dialect: str, *, has_fence_cursor: bool = False) -> bool:
    """Return whether any statement in the text begins or ends a transaction. Savepoints do neither.

    Args:
        text: Any number of statements.
        dialect: SQLAlchemy's name for the database.
        has_fence_cursor: Whether an open cursor protects the transaction, so that `CLOSE ALL` counts too.
    """
    if PLAIN_STATEMENT.fullmatch(text):
        return False
    return any(
        _is_control(tokens, dialect) or (has_fence_cursor and tokens == ["CLOSE", "ALL"])
        for tokens in split_statements(text, dialect)
    )


@cached_if_short
def may_write(text: str, dialect: str) -> bool:
    """Return whether any statement in the text changes data. A function that a query calls is assumed not to."""
    for tokens in split_statements(text, dialect):
        if tokens[0] not in HARMLESS_WORDS:
            return True
        # In a query, these words can follow only a parenthesis of WITH, or ANALYZE. That leaves out FOR UPDATE
        if any(word in WRITING_WORDS and previous in ("(", ")", "ANALYZE") for previous, word in pairwise(tokens)):
            return True
    return False


def _is_control(tokens: list[str], dialect: str) -> bool:
    if tokens[0] == "ROLLBACK":
        return "TO" not in tokens[:4]
    if dialect in MYSQL:
        return _commits_on_mysql(tokens)
    return tokens[0] in CONTROL_WORDS or tokens[:2] == ["PREPARE", "TRANSACTION"]


def _commits_on_mysql(tokens: list[str]) -> bool:
    match tokens:
        case ["CREATE" | "DROP", "TEMPORARY" | "PREPARE", *_] | ["CREATE", "OR", "REPLACE", "TEMPORARY", *_]:
            return False
        case ["END"] | ["CREATE" | "DROP", *_] | ["LOAD", "INDEX", *_] | ["SET", "PASSWORD", *_]:
            return True
        case ["ANALYZE", *_]:  # MariaDB also has ANALYZE SELECT
            return not {"TABLE", "TABLES"}.isdisjoint(tokens[:3])
        case ["SET", *_]:
            return ENABLES_AUTOCOMMIT.search(" ".join(tokens)) is not None
        case _:
            return tokens[0] in MYSQL_CONTROL_WORDS
