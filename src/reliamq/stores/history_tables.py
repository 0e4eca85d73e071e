"""The tables of message history, which also remember the deployment. An application starts and runs without them.

Times are seconds since the Unix epoch by the database clock.
"""

from __future__ import annotations

from enum import StrEnum
from functools import cache
from hashlib import blake2b
from typing import Annotated, NamedTuple

from pydantic import Field
from sqlalchemy import BigInteger, Column, Double, Index, Integer, MetaData, String, Table, Text

from reliamq.database import BY_BYTES, lacks_table, renamed
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import NotPermitted
from reliamq.stores.optional_tables import OPTIONAL_FOR
from reliamq.telemetry.errors import storable

__all__ = [
    "FEATURE",
    "Event",
    "Evidence",
    "HistoryTables",
    "Inbox",
    "UnixTime",
    "history_tables",
    "is_unusable",
    "stored_key",
]

FEATURE = "message history"
MAX_KEY_CHARACTERS = 255

UnixTime = Annotated[float, Field(ge=0, le=2.5e11)]
"""A time that `datetime` can represent."""


class Evidence(StrEnum):
    """Where a handler records, as part of its effect, that it has handled a message."""

    INBOX = "inbox"
    """In `reliamq_processed`."""
    LEASE = "lease"
    """In `reliamq_lease`."""
    NONE = "none"
    """Nowhere in this database: the handler is repeatable, its leases are elsewhere, or its topic is external."""
    UPCAST = "upcast"
    """An upcast decides from the body which handler gets the message, and the group skips some types or records them
    differently. An inbox row, a completed lease or an event proves that the message was handled, but their absence
    proves nothing. An upcast of a current type avoids this if its return type is annotated as a `dict`."""
    ELSEWHERE = "elsewhere"
    """The application declares the group or has seen it on the broker, but does not run its handlers."""


class Inbox(NamedTuple):
    """The inbox rows or the completed leases of one handler."""

    evidence: Evidence
    topic: str
    group: str
    message_type: str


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
    REVIEWED = "reviewed"
    """An operator reviewed a diverged message. Recorded next to its sent row, whose `sent_at` is the detail."""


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
    Column("changed_at", Double),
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
    Column("message_key", String(MAX_KEY_CHARACTERS)),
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
            interpret this database's inbox without importing the application. Use it through `group_table`.
        event: What has happened to single messages. Ids and keys are stored as the broker has them; see `stored_key`.
        progress: Named JSON documents. Use it through `progress_table`.
    """

    def __init__(self, settings: TableSettings) -> None:
        is_default = settings == DEFAULT_TABLES
        self.metadata = _metadata if is_default else renamed(_metadata, settings.prefix, settings.schema)

        by_name = {table.name.removeprefix(settings.prefix): table for table in self.metadata.sorted_tables}
        self.group = by_name["history_group"]
        self.event = by_name["history_event"]
        self.progress = by_name["history_progress"]

        for table in by_name.values():
            table.info[OPTIONAL_FOR] = FEATURE


@cache
def history_tables(settings: TableSettings) -> HistoryTables:
    """Return the history tables for these settings."""
    return HistoryTables(settings)


def stored_key(key: bytes) -> str:
    """Return the value of the column `message_key` for a key. Ordinary text is unchanged."""
    text = storable(key.decode(errors="backslashreplace"))
    if len(text) <= MAX_KEY_CHARACTERS:
        return text

    digest = blake2b(key, digest_size=16).hexdigest()
    return text[: MAX_KEY_CHARACTERS - len(digest)] + digest


def is_unusable(error: BaseException) -> bool:
    """Return whether a statement failed because a table is missing, or the database user may not use it."""
    return isinstance(error, NotPermitted) or lacks_table(error, "")
