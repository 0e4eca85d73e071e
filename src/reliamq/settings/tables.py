"""Checks the names that users give to tables and schemas, so that each stays one name in SQL on every database."""

from __future__ import annotations

import re

__all__ = ["DEFAULT_PREFIX", "PREFIX_FORM", "SCHEMA_FORM", "is_prefix", "is_schema"]

DEFAULT_PREFIX = "reliamq_"
# PostgreSQL cuts names after 63 characters, and adds up to 27 to the prefix.  Whether upper case counts in the name of
# a table depends on the file system of a MySQL server
PREFIX_FORM = "up to 32 lower-case letters, digits and '_', and begin with neither a digit nor 'sqlite_'"
SCHEMA_FORM = "1 to 63 letters, digits, '_' and '-'"


def is_prefix(text: str) -> bool:
    """Return whether the names of tables and indexes can begin with this text."""
    return re.fullmatch(r"(?!\d|sqlite_)[a-z0-9_]{0,32}", text) is not None


def is_schema(text: object) -> bool:
    """Return whether this is a name of a schema that reliamq can put into statements."""
    return isinstance(text, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,63}", text) is not None
