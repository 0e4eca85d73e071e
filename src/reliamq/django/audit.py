"""Audits the connections of Django, which commit the orders and the effects, where they differ from reliamq's own."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing

from django.db import connections

from reliamq.spi import Finding, Severity

__all__ = ["audit_connection"]

NOT_DURABLE = {0: "OFF", 1: "NORMAL"}
"""The values of SQLite's `synchronous` with which a commit does not wait for the disk."""


def audit_connection(alias: str) -> Sequence[Finding]:
    """Return a finding if a new connection of Django to SQLite does not force its commits to the disk."""
    if connections[alias].vendor != "sqlite" or (found := NOT_DURABLE.get(_synchronous(alias))) is None:
        return []
    risk = "A committed order or effect may not be on the disk when the power fails."
    fix = "Set PRAGMA synchronous = FULL in OPTIONS['init_command']."
    return [Finding(Severity.LOSES, f"DATABASES['{alias}']", "synchronous", found, "FULL", risk, fix)]


def _synchronous(alias: str) -> int:
    with closing(connections.create_connection(alias)) as connection, connection.cursor() as cursor:
        return int(cursor.execute("PRAGMA synchronous").fetchone()[0])
