"""Quotes values and names for PostgreSQL."""

from __future__ import annotations

import re

__all__ = ["literal", "quoted", "schemas_in"]

SCHEMA_NAME = re.compile(r'"(?:[^"]|"")*"|[^,\s]+')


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
