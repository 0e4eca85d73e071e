"""Recognizes SQL statements that would end a handler's transaction, so that a driver can reject them."""

from __future__ import annotations

import re
from itertools import islice

from reliamq.database import MYSQL

__all__ = ["ends_transaction"]

ENDS_A_TRANSACTION = {"COMMIT", "END", "ROLLBACK", "ABORT", "BEGIN", "START"}
"""The first words of statements that end the transaction. `ROLLBACK TO` a savepoint is the exception."""
COMMITS_ON_MYSQL = {"ALTER", "CREATE", "DROP", "GRANT", "LOCK", "RENAME", "REVOKE", "TRUNCATE"}
"""The first words of statements that commit implicitly on MySQL and MariaDB, except on temporary tables."""
WORD_OR_COMMENT = re.compile(r"([^\s;/#-]+)|(?:--|#)[^\n]*|/\*M?!\d*|/\*.*?\*/", re.DOTALL)
"""Group 1 is a word. MySQL executes the contents of a comment that begins with `/*!`."""


def ends_transaction(statement: str, dialect: str) -> bool:
    """Return whether a statement ends the transaction, judged by its first words and SQLAlchemy's dialect name."""
    words = (found[1].upper() for found in WORD_OR_COMMENT.finditer(statement) if found[1])
    first = next(words, "")
    if first in ENDS_A_TRANSACTION:
        return "TO" not in islice(words, 3)
    return first in COMMITS_ON_MYSQL and dialect in MYSQL and "TEMPORARY" not in islice(words, 3)
