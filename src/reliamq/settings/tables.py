"""Validates table prefixes and schema names, so that each is a single SQL identifier on every database."""

from __future__ import annotations

import re

__all__ = ["DEFAULT_PREFIX", "SCHEMA_FORM", "check_prefix", "is_prefix", "is_schema"]

DEFAULT_PREFIX = "reliamq_"
# PostgreSQL truncates identifiers to 63 characters, and up to 27 are appended to the prefix. Upper case is excluded
# because the case sensitivity of MySQL table names depends on the server's file system.
PREFIX_FORM = "up to 32 lower-case letters, digits and '_', and begin with neither a digit nor 'sqlite_'"
SCHEMA_FORM = "1 to 63 letters, digits, '_' and '-'"


def is_prefix(text: str) -> bool:
    """Return whether `text` is a valid prefix for table and index names."""
    return re.fullmatch(r"(?!\d|sqlite_)[a-z0-9_]{0,32}", text) is not None


def check_prefix(text: str) -> str:
    """Return a prefix unchanged, or raise ValueError if it is invalid."""
    if not is_prefix(text):
        raise ValueError(f"must be {PREFIX_FORM}")
    return text


def is_schema(text: object) -> bool:
    """Return whether `text` is a schema name that is safe to use in SQL statements."""
    return isinstance(text, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,63}", text) is not None
