"""Quotes and inspects PostgreSQL's SQL text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache

__all__ = ["controls_transaction", "literal", "quoted", "schemas_in"]

CONTROL_WORDS = {"ABORT", "BEGIN", "COMMIT", "END", "ROLLBACK", "START"}
MAY_CONTROL = re.compile("|".join([*sorted(CONTROL_WORDS), "PREPARE", "CLOSE"]), re.IGNORECASE)
TOKEN = re.compile(
    r"""
      --[^\n\r]*
    | (?P<comment>/\*)
    | [eE]'(?>(?:[^'\\]+|\\.|''|'[ \t\f]*[\n\r]\s*')*)'  # a possessive quantifier is unreliable on Python 3.11.2
    | '[^']*'
    | "[^"]*"
    | (?P<dollars>\$(?:[A-Za-z_\x80-\U0010ffff][\w\x80-\U0010ffff]*)?\$).*?(?P=dollars)
    | (?P<word>[A-Za-z_\x80-\U0010ffff][\w$\x80-\U0010ffff]*|;)
    """,
    re.VERBOSE | re.DOTALL,
)
COMMENT_MARK = re.compile(r"/\*|\*/")
SCHEMA_NAME = re.compile(r'"(?:[^"]|"")*"|[^,\s]+')
MAX_CACHED_LENGTH = 4096


def literal(text: str) -> str:
    """Return a string constant, which is correct with either value of `standard_conforming_strings`."""
    if "\0" in text:
        raise ValueError("PostgreSQL cannot store a NUL character in text")
    escaped = text.replace("\\", "\\\\").replace("'", "''")
    return f"E'{escaped}'"


def quoted(name: str) -> str:
    """Return a quoted identifier."""
    escaped = name.replace('"', '""')
    return f'"{escaped}"'


def schemas_in(search_path: str) -> list[str]:
    """Return the quoted schemas in a value of `search_path`."""
    names = [name if name.startswith('"') else quoted(name.lower()) for name in SCHEMA_NAME.findall(search_path)]
    return [name for name in names if name != '""']


def controls_transaction(text: str) -> bool:
    """Return whether any statement in the text begins or ends a transaction, or is `CLOSE ALL`."""
    return _controls_cached(text) if len(text) <= MAX_CACHED_LENGTH else _controls(text)


def _controls(text: str) -> bool:
    return MAY_CONTROL.search(text) is not None and any(map(_is_control, _first_words(text)))


_controls_cached = lru_cache(maxsize=512)(_controls)


def _is_control(words: list[str]) -> bool:
    if words[0] == "ROLLBACK":
        return "TO" not in words  # a savepoint
    return words[0] in CONTROL_WORDS or words[:2] in (["PREPARE", "TRANSACTION"], ["CLOSE", "ALL"])


def _first_words(text: str) -> Iterator[list[str]]:
    """Yield up to three words of each statement, in upper case, ignoring comments and everything in quotes."""
    words: list[str] = []
    position = 0

    while (token := TOKEN.search(text, position)) is not None:
        position = _end_of_comment(text, token.start()) if token["comment"] else token.end()
        if token["word"] == ";":
            if words:
                yield words
            words = []
        elif token["word"] and len(words) < 3:
            words.append(token["word"].upper())

    if words:
        yield words


def _end_of_comment(text: str, start: int) -> int:
    depth = 0  # comments nest
    for mark in COMMENT_MARK.finditer(text, start):
        depth += 1 if mark[0] == "/*" else -1
        if depth == 0:
            return mark.end()
    return len(text)
