"""Splits SQL text into statements and tokens, as each server does with its default settings."""

from __future__ import annotations

import re
from collections.abc import Iterator

from reliamq.database.schema.tables import MYSQL

__all__ = ["split_statements", "text_of"]

# An unterminated quote or comment takes the rest of the text, which keeps the scan linear.
POSTGRESQL_TOKEN = re.compile(
    r"""
      (?P<comment>--[^\n\r]*)
    | (?P<nesting_comment>/\*)
    | [eE]'(?>(?:
          [^'\\]+ | \\. | ''
        | '[ \t\f\v]*(?:--[^\n\r]*)?[\n\r](?:\s|--[^\n\r]*[\n\r])*'  # the string continues on another line
      )*)'?
    | '[^']*'?
    | "[^"]*"?
    | (?P<tag>\$(?:[A-Za-z_\x80-\U0010ffff][\w\x80-\U0010ffff]*)?\$).*?(?:(?P=tag)|\Z)
    | (?P<word>[A-Za-z_\x80-\U0010ffff][\w$\x80-\U0010ffff]*|\d+)
    | \S
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
MYSQL_TOKEN = re.compile(
    r"""
      (?P<comment>
          (?:\#|--(?=[\x00-\x20]|\Z))[^\n]*
        | /\*M?!\d* | \*/(?!\*)  # the server executes what is between these two
        | /\*.*?(?:\*/|\Z)
      )
    | '(?>(?:[^'\\]+|\\.)*)'?
    | "(?>(?:[^"\\]+|\\.)*)"?
    | `[^`]*`?
    | (?P<word>@{0,2}[\w$\x80-\U0010ffff]+)
    | \S
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
SQLITE_TOKEN = re.compile(
    r"""
      (?P<comment>--[^\n]* | /\*.*?(?:\*/|\Z) | \ufeff)
    | '[^']*'?
    | "[^"]*"?
    | `[^`]*`?
    | \[[^\]]*\]?
    | (?P<word>[\w$\x80-\U0010ffff]+)
    | \S
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
TOKENS = {"sqlite": SQLITE_TOKEN, **dict.fromkeys(MYSQL, MYSQL_TOKEN)}
COMMENT_MARK = re.compile(r"/\*|\*/")


def split_statements(text: str, dialect: str) -> Iterator[list[str]]:
    """Yield the tokens of each statement that is not empty.

    Args:
        text: Any number of statements.
        dialect: SQLAlchemy's name for the database.

    Yields:
        Words in upper case, quoted text with its quotes, and single punctuation characters. Comments are left out.
    """
    tokens: list[str] = []
    is_in_body = False

    for token in _tokens(text, TOKENS.get(dialect, POSTGRESQL_TOKEN)):
        if token != ";" or is_in_body:  # noqa: S105  # no password
            tokens.append(token)
            if tokens[0] == "CREATE":
                is_in_body = not _ends_body(tokens) if is_in_body else _begins_body(tokens, dialect)
        elif tokens:
            yield tokens
            tokens = []

    if tokens:
        yield tokens


def text_of(sql: object, driver: object) -> str:
    """Return the text of a statement in any form that a DB-API cursor accepts."""
    if isinstance(sql, bytes):
        return sql.decode("latin-1")
    return str(sql.as_string(driver) if hasattr(sql, "as_string") else sql)  # psycopg's composed SQL


def _begins_body(tokens: list[str], dialect: str) -> bool:
    """Return whether the last token of a CREATE statement begins an unquoted body, which contains semicolons."""
    if dialect == "sqlite":
        return tokens[-1] == "BEGIN" and "TRIGGER" in tokens[:3]
    return tokens[-2:] == ["BEGIN", "ATOMIC"] and not {"FUNCTION", "PROCEDURE"}.isdisjoint(tokens[:4])


def _ends_body(tokens: list[str]) -> bool:
    return tokens[-2:] == [";", "END"] or tokens[-3:] == ["BEGIN", "ATOMIC", "END"]


def _tokens(text: str, pattern: re.Pattern[str]) -> Iterator[str]:
    position = 0
    while (found := pattern.search(text, position)) is not None:
        position = found.end()
        if found.lastgroup == "nesting_comment":
            position = _end_of_comment(text, found.start())
        elif found.lastgroup == "word":
            yield found[0].upper()
        elif found.lastgroup != "comment":
            yield found[0]


def _end_of_comment(text: str, start: int) -> int:
    depth = 0
    for mark in COMMENT_MARK.finditer(text, start):
        depth += 1 if mark[0] == "/*" else -1
        if depth == 0:
            return mark.end()
    return len(text)
