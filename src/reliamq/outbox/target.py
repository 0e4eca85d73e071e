"""Decides to which outbox a topic's messages are added: to that of the application to which the topic belongs."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

from reliamq.outbox.table import OutboxTables, outbox_tables
from reliamq.settings import DEFAULT_TABLES, Settings, TableSettings
from reliamq.topics import Topic

__all__ = ["Target", "target_for", "target_of"]


@dataclass(frozen=True, eq=False)
class Target:
    """An outbox as those see it who add messages.

    has_own_locks: whether its locks on keys are kept apart from those of other outboxes in the database.  The default
        outbox has fixed locks, because processes of all versions must take the same ones.
    """

    tables: OutboxTables
    has_own_locks: bool


def target_of(topic: Topic[Any]) -> Target:
    """Return the outbox of a topic's application.  Without an application, the environment and the files name it."""
    tables = configured_tables() if topic.home is None else topic.home.settings.tables
    return target_for(tables.prefix, tables.schema, topic.has_tenants)


@cache
def configured_tables() -> TableSettings:
    """Return the section `tables` of the environment and the files, which are read once."""
    return Settings().tables


@cache  # by texts, because comparing settings would cost a third of what an INSERT does
def target_for(prefix: str, schema: str | None, has_tenants: bool) -> Target:
    """Return the outbox with this prefix and schema."""
    tables = TableSettings(prefix=prefix, schema=schema)
    return Target(outbox_tables(tables), has_own_locks=has_tenants or tables != DEFAULT_TABLES)
