"""The tables of message history, which also remember the deployment. An application starts and runs without them.

Times are seconds since the Unix epoch by the database clock.
"""

from __future__ import annotations

from enum import StrEnum
from functools import cache
from hashlib import blake2b

from sqlalchemy import BigInteger, Column, Double, Index, Integer, MetaData, String, Table, Text

from reliamq.database import BY_BYTES, lacks_table, renamed
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import NotPermitted
from reliamq.stores.optional_tables import OPTIONAL_FOR
from reliamq.telemetry.errors import storable

__all__ = [
    "DISCOVERED_SECONDS",
    "FEATURE",
    "FORMER_WINDOW",
    "REFRESH_SECONDS",
    "RETIREMENT",
    "WHOLE_GROUP",
    "Event",
    "Evidence",
    "HistoryTables",
    "history_tables",
    "is_unusable",
    "stored_key",
]

FEATURE = "message history"
MAX_KEY_CHARACTERS = 255
REFRESH_SECONDS = 600.0
"""While a worker runs a group and can reach the database, the group's `last_seen_at` is never older than this."""
DISCOVERED_SECONDS = 0.0
"""The `evidence_seconds` of an `ELSEWHERE` row for a group that the application has only seen on the broker.

Such a row is never refreshed. It keeps the group known after the broker has lost it.
"""
WHOLE_GROUP = ""
"""The `message_type` of the row that describes a group itself, and not one of its handlers."""
FORMER_WINDOW = "(former window) "
"""The start of the `message_type` of a row that records a retention period which a deploy has raised."""
RETIREMENT = "(retired)"
"""The `message_type` of a row that says that the group was deleted on purpose at its `last_seen_at`."""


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

    `group` has a `WHOLE_GROUP` row for each group, and a row for each published type that the group handles, which
    includes the types of upcasts. Any process adds a new group when it opens the application. After that, only the
    group's workers change its rows, all at once. When the group is retired, a `RETIREMENT` row replaces them. The
    columns mean:

    - `evidence`: where the handler of the type leaves evidence. In a `WHOLE_GROUP` row, it is `ELSEWHERE` if the
      application only declares the group, and otherwise `NONE`. The other rows of an `ELSEWHERE` group are obsolete.
    - `evidence_seconds`: how long the handler's processed ids are retained, wherever they are, or 0 if it is
      repeatable. In a `WHOLE_GROUP` row, how long drops and replays are.
    - `history_seconds`: the application's `history.keep`.
    - `first_seen_at`: when the first process with this group or handler had declared it on the broker. It never
      changes. The group gets every message that is sent later. It may also have existed before, for example under an
      older version of reliamq, so the row says nothing about older messages.
    - `last_seen_at`: when the row was last refreshed; see `REFRESH_SECONDS`. All current rows of a group have the same
      value. So a type whose value is less than that of the `WHOLE_GROUP` row has lost its handler, and the group may
      have skipped any message that it had not reached by then. If the `WHOLE_GROUP` row itself is old, the group has
      been removed or its workers are down. Relays also refresh an `ELSEWHERE` row.
    - `changed_at`: None, or the time from which the row holds without interruption. Before it, the handler was removed
      for a while, had other evidence, or retained it for a shorter time. For a message that was sent before this time,
      the absence of evidence proves nothing.

    Raising a retention period does not extend the records that exist. A `FORMER_WINDOW` row therefore says that the
    group's records from before its `last_seen_at` may last only for its `evidence_seconds`. To an older version of
    reliamq, it looks like a removed handler.

    Attributes:
        group: The consumer groups of the application, and the message types that each handles. It lets other services
            interpret this database's inbox without importing the application.
        event: What has happened to single messages. Ids and keys are stored as the broker has them; see `stored_key`.
        progress: The state of continuous reconciliation, and the remembered deployment, as JSON.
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
