"""Recognizes SQL whose effect on the database session outlasts the transaction."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache

from reliamq.database.scanner import split_statements
from reliamq.database.schema.tables import MYSQL
from reliamq.database.sqlite.configuration import OWN_STATEMENT

__all__ = ["find_session_change"]

OWN_VARIABLE = "@RELIAMQ_"
"""A MySQL statement with such a variable saves or restores a setting."""

MAX_CACHED_LENGTH = 16_384

POSTGRESQL_COMMANDS = {"DEALLOCATE", "DISCARD", "LISTEN", "LOAD", "PREPARE", "RESET", "UNLISTEN"}
SESSION_LOCKS = {"PG_ADVISORY_LOCK", "PG_ADVISORY_LOCK_SHARED", "PG_TRY_ADVISORY_LOCK", "PG_TRY_ADVISORY_LOCK_SHARED"}
TRUE = {"TRUE", "'TRUE'", "'T'", "'ON'", "'YES'", "'1'"}
BLOCK_WORDS = {"BEGIN", "ELSE", "LOOP", "THEN"}
"""The words of PL/pgSQL after which a statement can begin."""
HARMLESS_PRAGMAS = ("_CHECK", "_INFO", "_LIST", "_XINFO", "DEFER_FOREIGN_KEYS", "USER_VERSION")
TEMPORARY_OBJECT = re.compile(
    r"CREATE (?:OR REPLACE )?(?:GLOBAL |LOCAL )?TEMP(?:ORARY)? |CREATE (?:\w+ )+(?:PG_)?TEMP \."
    r"|(?:SELECT|WITH) .*(?<!INSERT) INTO (?:GLOBAL |LOCAL )?TEMP(?:ORARY)? "
)

SET_CONFIG = "set_config(…, false)"
SET_CONFIG_BY_PARAMETER = "set_config() with a parameter for is_local"
TEMPORARY = "a temporary table"


def find_session_change(text: str, dialect: str, parameters: object = None) -> str | None:
    """Return a description of how SQL text changes the session, or None. It contains no values.

    Args:
        text: Any number of statements. What they do through stored functions and triggers is not seen.
        dialect: SQLAlchemy's name for the database.
        parameters: The values for the placeholders.
    """
    change = _find_cached(text, dialect) if len(text) <= MAX_CACHED_LENGTH else _find(text, dialect)
    if change == SET_CONFIG_BY_PARAMETER and _booleans_in(parameters) == {True}:
        return None
    return change


def _booleans_in(parameters: object) -> set[bool]:
    if isinstance(parameters, Mapping):
        parameters = list(parameters.values())
    if not isinstance(parameters, list | tuple):
        return set()
    return {value for value in parameters if isinstance(value, bool)}


def _find(text: str, dialect: str) -> str | None:
    if text.endswith(OWN_STATEMENT) or _is_ordinary(text):
        return None

    find = _on_mysql if dialect in MYSQL else _on_sqlite if dialect == "sqlite" else _on_postgresql
    changes = [change for tokens in split_statements(text, dialect) for change in find(tokens)]
    return min(changes, key=lambda change: change == SET_CONFIG_BY_PARAMETER, default=None)  # certain changes first


_find_cached = lru_cache(maxsize=1024)(_find)


def _is_ordinary(text: str) -> bool:
    """Return whether the text is one query or data change that needs no scan, which is slow for a bulk insert."""
    text = text.upper().strip().removesuffix(";")
    if any(part in text for part in (";", ":=", "SET_CONFIG", "_ADVISORY_LOCK", "GET_LOCK")):
        return False
    if text.startswith(("SELECT", "WITH")):
        return text.count("INTO") == text.count("INSERT INTO")
    return text.startswith(("INSERT", "UPDATE", "DELETE"))


def _on_postgresql(tokens: list[str]) -> Iterator[str]:
    text = " ".join(tokens)
    match tokens:
        case ["SET", "LOCAL" | "TRANSACTION" | "CONSTRAINTS", following, *_] if following != ".":
            return
        case ["SET", *_]:
            yield "SET without LOCAL"
        case ["DECLARE", *_] if " WITH HOLD FOR " in text:
            yield "a cursor WITH HOLD"
        case ["DO", *arguments]:
            for argument in arguments:
                yield from _in_code_block(argument)
        case [command, *_] if command in POSTGRESQL_COMMANDS:
            yield command

    if TEMPORARY_OBJECT.match(text) and " ON COMMIT DROP" not in text:
        yield TEMPORARY
    if not SESSION_LOCKS.isdisjoint(tokens):
        yield "a session-level advisory lock"

    for index, word in enumerate(tokens[:-1]):
        if word == "SET_CONFIG" and tokens[index + 1] == "(":
            is_local = _start_of_last_argument(tokens, index + 1)
            if is_local.upper() not in TRUE:
                yield SET_CONFIG_BY_PARAMETER if is_local in ("$", "%") else SET_CONFIG


def _in_code_block(quoted: str) -> Iterator[str]:
    body = re.sub(r"^(?:\$\w*\$|')|(?:\$\w*\$|')$", "", quoted)
    for tokens in split_statements(body, "postgresql"):
        for start in [0, *(index + 1 for index, word in enumerate(tokens) if word in BLOCK_WORDS)]:
            yield from _on_postgresql(tokens[start:])


def _start_of_last_argument(tokens: list[str], opening: int) -> str:
    """Return the token after the last comma of the argument list that begins at the index `opening`."""
    depth = 0
    start = ""
    for index in range(opening, len(tokens) - 1):
        depth += (tokens[index] == "(") - (tokens[index] == ")")
        if depth == 0:
            break
        if depth == 1 and tokens[index] == ",":
            start = tokens[index + 1]
    return start


def _on_mysql(tokens: list[str]) -> Iterator[str]:
    if any(word.startswith(OWN_VARIABLE) for word in tokens):
        return

    text = " ".join(word for word in tokens if word[0] not in "'\"")
    is_for_one_use = text.startswith(("SET TRANSACTION ", "SET STATEMENT "))
    if tokens[0] in ("HANDLER", "LOCK", "PREPARE", "SET", "USE") and not is_for_one_use:
        yield tokens[0]
    if TEMPORARY_OBJECT.match(text):
        yield TEMPORARY
    if "GET_LOCK (" in text:
        yield "GET_LOCK()"
    if " : = " in text or " INTO @" in text or (tokens[0] == "CALL" and " @" in text):
        yield "a user variable"


def _on_sqlite(tokens: list[str]) -> Iterator[str]:
    match tokens:
        case ["ATTACH" | "DETACH" as command, *_]:
            yield command
        case ["PRAGMA", name, "=" | "(", *_] | ["PRAGMA", _, ".", name, "=" | "(", *_]:
            if not name.endswith(HARMLESS_PRAGMAS):
                yield "PRAGMA"
        case _ if TEMPORARY_OBJECT.match(" ".join(tokens)):
            yield TEMPORARY
