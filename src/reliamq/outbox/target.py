"""Selects the outbox that a topic's messages are added to."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

from reliamq.outbox.table import OutboxTables, outbox_tables
from reliamq.settings import DEFAULT_TABLES, Settings, TableSettings
from reliamq.topics import Topic

__all__ = ["Target", "in_schema", "settings_of", "target_for", "target_of"]


@dataclass(frozen=True, eq=False)
class Target:
    """An outbox from the producer's point of view.

    Attributes:
        tables: Its tables.
        has_own_locks: Whether its key locks are separate from those of other outboxes in the database. The default
            outbox has fixed lock numbers, because processes of all versions must take the same locks.
        environment: The producer's setting `environment`.
    """

    tables: OutboxTables
    has_own_locks: bool
    environment: str | None


def target_of(topic: Topic[Any]) -> Target:
    """Return the outbox of the topic's application, or the configured outbox if the topic has no application."""
    settings = settings_of(topic)
    return target_for(settings.tables, topic.namespaces.has_own_locks, settings.environment)


def settings_of(topic: Topic[Any]) -> Settings:
    """Return the settings of the topic's application, or the configured ones if the topic has no application."""
    return configured_settings() if topic.home is None else topic.home.settings


@cache
def configured_settings() -> Settings:
    """Return the settings of the environment and the settings files, which are read only once."""
    return Settings()


def target_for(tables: TableSettings, has_own_locks: bool, environment: str | None = None) -> Target:
    """Return the outbox in these tables. If the user has chosen their prefix or schema, it always has its own locks."""
    has_chosen_schema = tables.schema is not None and "schema" in tables.model_fields_set
    has_own_locks = has_own_locks or has_chosen_schema or tables.prefix != DEFAULT_TABLES.prefix
    return _cached_target(tables.prefix, tables.schema, has_own_locks, environment)


def in_schema(target: Target, schema: str) -> Target:
    """Return an outbox with qualified table names. It takes the key locks of the producers that do not qualify them."""
    return _cached_target(target.tables.settings.prefix, schema, target.has_own_locks, target.environment)


@cache  # keyed by strings, because comparing settings objects would cost a third as much as an INSERT
def _cached_target(prefix: str, schema: str | None, has_own_locks: bool, environment: str | None) -> Target:
    return Target(outbox_tables(TableSettings(prefix=prefix, schema=schema)), has_own_locks, environment)
