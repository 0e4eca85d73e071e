"""Audits Django's own connections. They commit the application's data, and their settings can differ from reliamq's."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing

from django.db import connections

from reliamq.spi import Finding, Severity

__all__ = ["audit_connection"]

NOT_DURABLE = {0: "OFF", 1: "NORMAL"}
"""The values of SQLite's `synchronous` pragma with which a commit is not flushed to disk."""


def audit_connection(alias: str) -> Sequence[Finding]:
    """Return a finding if a new Django connection to SQLite does not flush its commits to disk."""
    if connections[alias].vendor != "sqlite":
        return []

    mode = NOT_DURABLE.get(_read_synchronous(alias))
    if mode is None:
        return []

    risk = "A power failure can lose committed transactions, including outbox messages and the effects of handlers."
    fix = "Set PRAGMA synchronous = FULL in OPTIONS['init_command']."
    return [Finding(Severity.LOSES, f"DATABASES['{alias}']", "synchronous", mode, "FULL", risk, fix)]


def _read_synchronous(alias: str) -> int:
    with closing(connections.create_connection(alias)) as connection, connection.cursor() as cursor:
        return int(cursor.execute("PRAGMA synchronous").fetchone()[0])
