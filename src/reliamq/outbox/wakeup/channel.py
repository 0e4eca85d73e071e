"""The notification channel of an outbox, and the conditions under which a process keeps a connection for it.

That connection is optional, so it must never take a slot that a transaction needs.
"""

from __future__ import annotations

import zlib

from sqlalchemy import URL

from reliamq.database.connecting.server_limit import SPARE_CONNECTIONS
from reliamq.outbox.table import outbox_tables
from reliamq.settings import RelaySettings, TableSettings

__all__ = [
    "HAS_LISTENER",
    "HAS_SPARE_CONNECTIONS",
    "LISTENER_NAME",
    "NO_SPARE_CONNECTIONS",
    "channel_of",
    "is_turned_off",
    "locate",
]

LISTENER_NAME = "reliamq relay listener"
"""The `application_name` of a listening connection. Unlike its statement, this is visible to every role."""

HAS_LISTENER = f"""EXISTS (
  SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = '{LISTENER_NAME}'
)"""  # a constant

HAS_SPARE_CONNECTIONS = f"(({SPARE_CONNECTIONS['postgresql']}) >= 0)"

NO_SPARE_CONNECTIONS = "the database has few free connections"


def is_turned_off(settings: RelaySettings) -> bool:
    """Return whether `relay.listen` is false explicitly, and not just by default."""
    return not settings.listen and "listen" in settings.model_fields_set


def channel_of(tables: TableSettings) -> str:
    """Return the name of the notification channel of an outbox. A payload is empty, or a tenant's location."""
    name = outbox_tables(tables).message.name
    # Channels have no schema, and the name is too short to include the schema name, so it gets a checksum
    return name if tables.schema is None else f"{name}_{zlib.crc32(tables.schema.encode()):08x}"


def locate(url: URL, schema: str | None) -> str:
    """Return the location of a tenant's outbox. It is a checksum, because every role can listen to a channel."""
    place = url.host or url.query.get("host"), url.port, url.database, schema
    return f"{zlib.crc32(repr(place).encode()):08x}"
