"""The tables of message history. They are optional: an application starts and runs without them.

Times are seconds since the Unix epoch by the database clock.
"""

from __future__ import annotations

from enum import StrEnum
from functools import cache

from sqlalchemy import BigInteger, Column, Double, Index, Integer, MetaData, String, Table, Text

from reliamq.database import BY_BYTES, renamed
from reliamq.settings import DEFAULT_TABLES, TableSettings

__all__ = ["WHOLE_GROUP", "Event", "Evidence", "HistoryTables", "history_tables"]

WHOLE_GROUP = ""
"""The `message_type` of the row that describes a group itself, and not one of its handlers."""


class Evidence(StrEnum):
    """Where a handler records, as part of its effect, that it has handled a message."""

    INBOX = "inbox"
    """In `reliamq_processed`."""
    LEASE = "lease"
    """In `reliamq_lease`."""
    NONE = "none"
    """Nowhere in this database, because the handler is repeatable or its leases are stored elsewhere."""
    ELSEWHERE = "elsewhere"
    """The application declares the group, but does not run its handlers."""


class Event(StrEnum):
    """The kinds of rows in `reliamq_history_event`."""

    FAILED = "failed"
    """An attempt failed. Recorded with `history.keep`, best effort."""
    HANDLED = "handled"
    """A handler without other evidence has finished. Recorded with `history.keep`, best effort."""
    DROPPED = "dropped"
    """An operator dropped the dead letter. Recorded before the dead letter is removed."""
    REPLAYED = "replayed"
    """The dead letter was replayed. Recorded before the dead letter is removed."""
    REPAIRED = "repaired"
    """Reconciliation republished the message. Recorded in the publisher's database."""


_metadata = MetaData()

Table(
    "reliamq_history_group",
    _metadata,
    Column("topic", String(150), primary_key=True),
    Column("group_name", String(150), primary_key=True),
    Column("message_type", String(255), primary_key=True),
    Column("evidence", String(20), nullable=False),
    Column("evidence_seconds", Double, nullable=False),
    Column("history_seconds", Double, nullable=False),
    Column("first_seen_at", Double, nullable=False),
    Column("last_seen_at", Double, nullable=False),
    **BY_BYTES,
)

Table(
    "reliamq_history_event",
    _metadata,
    Column("position", BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True),
    Column("message_id", String(200), nullable=False),
    Column("topic", String(150), nullable=False),
    Column("group_name", String(150), nullable=False),
    Column("message_type", String(255), nullable=False),
    Column("message_key", String(255)),
    Column("correlation_id", String(200)),
    Column("causation_id", String(200)),
    Column("event", String(20), nullable=False),
    Column("happened_at", Double, nullable=False),
    Column("attempt", Integer),
    Column("retry_at", Double),
    Column("detail", Text),
    Column("expires_at", Double, nullable=False),
    Index("reliamq_history_event_id", "message_id"),
    Index("reliamq_history_event_key", "message_key"),
    Index("reliamq_history_event_chain", "correlation_id"),
    Index("reliamq_history_event_expiry", "expires_at"),
    **BY_BYTES,
)

Table(
    "reliamq_history_progress",
    _metadata,
    Column("name", String(255), primary_key=True),
    Column("state", Text, nullable=False),
    Column("checked_at", Double, nullable=False),
    **BY_BYTES,
)


class HistoryTables:
    """The history tables with the prefix and schema in `settings`.

    Attributes:
        group: The consumer groups of the application, and the message types that each handles. It lets other services
            interpret this database's inbox without importing the application. `evidence_seconds` is how long the
            evidence is retained, and `history_seconds` is the application's `history.keep`.
        event: What has happened to single messages. Ids and keys are stored as the broker has them.
        progress: The state of continuous reconciliation, as JSON.
    """

    def __init__(self, settings: TableSettings) -> None:
        is_default = settings == DEFAULT_TABLES
        self.metadata = _metadata if is_default else renamed(_metadata, settings.prefix, settings.schema)

        by_name = {table.name.removeprefix(settings.prefix): table for table in self.metadata.sorted_tables}
        self.group = by_name["history_group"]
        self.event = by_name["history_event"]
        self.progress = by_name["history_progress"]


@cache
def history_tables(settings: TableSettings) -> HistoryTables:
    """Return the history tables for these settings."""
    return HistoryTables(settings)
