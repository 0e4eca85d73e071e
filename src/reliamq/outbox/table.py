"""The tables of the outbox, as SQLAlchemy metadata.

`reliamq_outbox` has a row for each message that is not sent yet.  `reliamq_outbox_lease` says which relay sends
which bucket, a part of the keys.  If sent rows are kept (O7), there are `reliamq_outbox_sent` and
`reliamq_outbox_replay` too.  `reliamq_outbox_later` has the messages that are not due yet, and
`reliamq_outbox_schedule` says how far each schedule has got.  Times are seconds since 1970 by the database's clock,
except in the column `time`: it has the message's own time as text.

The classes define the tables with their default names.  Statements use `OutboxTables`, which has the names that
the settings give.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Sequence
from contextlib import nullcontext
from functools import cache
from typing import Any

from sqlalchemy import (
    BigInteger,
    Column,
    Connection,
    Double,
    Engine,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
    UniqueConstraint,
    insert,
    select,
    text,
)
from sqlalchemy.dialects.mysql import MEDIUMTEXT
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from reliamq.database import (
    BY_BYTES,
    LARGE_BINARY,
    MYSQL,
    create_alone,
    create_missing_tables,
    has_table,
    lasting_faults,
    now_seconds,
    renamed,
)
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, Message, NotPermitted, rfc3339

__all__ = [
    "BUCKETS",
    "KEPT_TABLES",
    "KEY_LOCKS",
    "OutboxKeyLock",
    "OutboxLease",
    "OutboxMessage",
    "OutboxReplay",
    "OutboxTables",
    "SentMessage",
    "add_missing_leases",
    "bucket_of",
    "columns_of",
    "create_tables",
    "create_tables_async",
    "metadata",
    "outbox_tables",
    "what_keeping_lacks",
]

logger = logging.getLogger("reliamq.outbox")
KEY_LOCKS = 1024
"""How many rows `reliamq_outbox_key_lock` has for all keys.  Transactions whose keys share a row wait in turn."""
BUCKETS = 64
"""How many buckets the keys are spread over.  It cannot change, because each row carries the number of its bucket."""


class _Tables(DeclarativeBase):
    metadata = MetaData()


metadata = _Tables.metadata


class _MessageColumns:
    """The columns that all tables of messages have in common."""

    bucket: Mapped[int] = mapped_column(Integer)
    topic: Mapped[str] = mapped_column(String(255))
    key: Mapped[bytes | None] = mapped_column(LargeBinary)
    type: Mapped[str] = mapped_column(String(255))
    source: Mapped[str] = mapped_column(String(255))
    time: Mapped[str] = mapped_column(String(40))
    content_type: Mapped[str] = mapped_column(String(255))
    only_group: Mapped[str | None] = mapped_column(String(255))
    headers: Mapped[str | None] = mapped_column(Text().with_variant(MEDIUMTEXT(), *MYSQL))
    body: Mapped[bytes] = mapped_column(LARGE_BINARY)


class OutboxMessage(_MessageColumns, _Tables):
    """A message that waits to be sent, or that is parked because the broker has rejected it too often (O5).

    position: grows within a key in the order of commits.  bucket: the part of the keys that one relay sends at a time.
    attempts, error: how often the broker has rejected the message, and why it did so last.
    available_at: when the message may be sent again; 0: at once.  parked_at: when it was parked, or None.
    """

    __tablename__ = "reliamq_outbox"
    __table_args__ = (
        # An id is unique within its topic.  It comes first in the index, because people ask for rows by their id.
        UniqueConstraint("message_id", "topic"),
        # A relay reads the rows of a bucket in order.  Where the database has partial indexes, parked rows are not in
        # its way.
        Index(
            "reliamq_outbox_waiting",
            "bucket",
            "position",
            sqlite_where=text("parked_at IS NULL"),
            postgresql_where=text("parked_at IS NULL"),
        ),
        # Few rows wait for another attempt, so this index stays nearly empty.
        Index(
            "reliamq_outbox_retrying",
            "bucket",
            "available_at",
            sqlite_where=text("available_at > 0"),
            postgresql_where=text("available_at > 0"),
        ),
        {"sqlite_autoincrement": True, **BY_BYTES},
    )

    position: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True
    )
    message_id: Mapped[str] = mapped_column(String(200))
    attempts: Mapped[int] = mapped_column(Integer, default=0)
    available_at: Mapped[float] = mapped_column(Double, default=0.0)
    parked_at: Mapped[float | None] = mapped_column(Double)
    error: Mapped[str | None] = mapped_column(Text)
    created_at: Mapped[float] = mapped_column(Double, default=now_seconds())


class OutboxLease(_Tables):
    """Says which relay may send the rows of a bucket, and until when."""

    __tablename__ = "reliamq_outbox_lease"
    __table_args__ = BY_BYTES

    bucket: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    owner: Mapped[str | None] = mapped_column(String(100))
    until: Mapped[float] = mapped_column(Double, default=0.0)


class SentMessage(_MessageColumns, _Tables):
    """A message that a broker has confirmed, kept so that it can be sent again (O7).

    position: the row's position in `reliamq_outbox`, which it gets back when the message is sent again.
    sent_at: when the relay noted that the broker had confirmed the message.
    """

    __tablename__ = "reliamq_outbox_sent"
    __table_args__ = (Index("reliamq_outbox_sent_at", "sent_at"), BY_BYTES)

    position: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=False
    )
    message_id: Mapped[str] = mapped_column(String(200))  # not unique: after it was sent, a program may use it again
    sent_at: Mapped[float] = mapped_column(Double)


class OutboxReplay(_Tables):
    """Has in its only row the number of the last replay: its time in milliseconds, or a count in older versions."""

    __tablename__ = "reliamq_outbox_replay"
    __table_args__ = BY_BYTES

    only: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    number: Mapped[int] = mapped_column(BigInteger, default=0)


class OutboxKeyLock(_Tables):
    """Rows that transactions lock on MySQL and MariaDB when they add a message with a key."""

    __tablename__ = "reliamq_outbox_key_lock"
    __table_args__ = BY_BYTES

    slot: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)


class LaterMessage(_MessageColumns, _Tables):
    """A message that gets into the outbox at `due_at`.  position: orders the messages that are due together."""

    __tablename__ = "reliamq_outbox_later"
    __table_args__ = (
        Index("reliamq_outbox_later_id", "message_id", "topic", unique=True),
        Index("reliamq_outbox_later_due", "due_at", "position"),
        {"sqlite_autoincrement": True, **BY_BYTES},
    )

    position: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True
    )
    message_id: Mapped[str] = mapped_column(String(200))
    due_at: Mapped[float] = mapped_column(Double)
    created_at: Mapped[float] = mapped_column(Double, default=now_seconds())


class OutboxSchedule(_Tables):
    """Says that each run of a schedule up to `done_until` was added to the outbox, or was left out.

    rule: a checksum of the expression and the zone with which the row was last written.
    """

    __tablename__ = "reliamq_outbox_schedule"
    __table_args__ = BY_BYTES

    name: Mapped[str] = mapped_column(String(150), primary_key=True)
    rule: Mapped[int] = mapped_column(BigInteger)
    done_until: Mapped[int] = mapped_column(BigInteger)


class OutboxTables:
    """The tables of one outbox, with the prefix and in the schema that `settings` name."""

    def __init__(self, settings: TableSettings) -> None:
        self.settings, is_default = settings, settings == DEFAULT_TABLES
        self.metadata = metadata if is_default else renamed(metadata, settings.prefix, settings.schema)
        named = {table.name.removeprefix(settings.prefix): table for table in self.metadata.sorted_tables}
        self.message, self.lease, self.key_lock = named["outbox"], named["outbox_lease"], named["outbox_key_lock"]
        self.sent, self.replay = named["outbox_sent"], named["outbox_replay"]
        self.later, self.schedule = named["outbox_later"], named["outbox_schedule"]

    @property
    def optional(self) -> Sequence[Table]:
        """The tables that the first release did not have.  An application that does not use them runs without them."""
        return self.later, self.schedule

    @property
    def kept(self) -> Sequence[Table]:
        """The tables that are needed only where sent rows are kept."""
        return self.sent, self.replay


@cache  # statements are cached for each of these objects
def outbox_tables(settings: TableSettings) -> OutboxTables:
    """Return the tables of the outbox that these settings name."""
    return OutboxTables(settings)


KEPT_TABLES = outbox_tables(DEFAULT_TABLES).kept


def columns_of(message: Message) -> dict[str, Any]:
    """Return the column values of a new outbox row for this message, without the columns that have a default."""
    return {
        "message_id": message.id,
        "bucket": bucket_of(message),
        "topic": message.topic,
        "key": message.key,
        "type": message.type,
        "source": message.source,
        "time": rfc3339(message.time),
        "content_type": message.content_type,
        "only_group": message.only_group,
        "headers": json.dumps(dict(message.headers)) if message.headers else None,
        "body": message.body,
    }


def bucket_of(message: Message) -> int:
    """Return the number of the bucket to which a message belongs."""
    # Messages with the same topic and key share a bucket.  One relay at a time sends a bucket, and so keeps their order
    what = message.id.encode() if message.key is None else message.topic.encode() + b"\0" + message.key
    return zlib.crc32(what) % BUCKETS


def what_keeping_lacks(connection: Connection, tables: OutboxTables) -> list[str]:
    """Return, in words, which tables or rows the database lacks to keep sent messages."""
    missing = [f"table {table.name}" for table in tables.kept if not has_table(connection, table)]
    if not missing and connection.scalar(select(tables.replay.c.only)) is None:
        return [f"row in table {tables.replay.name}"]
    return missing


def create_tables(engine: Engine, *, keep: bool = False, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create the tables of the outbox that are missing, and the rows that must be in some of them.

    keep: also create the tables for sent rows, which the setting `outbox.keep` needs (O7).
    tables: their prefix and their schema, such as `app.settings.tables`.  A missing schema is created too.
    Raises ConfigurationError if the user may not create a table, or if an existing table lacks a column or an index.
    For the tables of later messages and of schedules, such a fault is only logged.
    """
    with lasting_faults(engine.url), engine.begin() as connection:
        _create(connection, outbox_tables(tables), keep)


async def create_tables_async(
    engine: AsyncEngine, *, keep: bool = False, tables: TableSettings = DEFAULT_TABLES
) -> None:
    """Create the missing tables of the outbox with an async engine; see `create_tables`."""
    with lasting_faults(engine.url):
        async with engine.begin() as connection:
            await connection.run_sync(_create, outbox_tables(tables), keep)


def add_missing_leases(connection: Connection, tables: OutboxTables) -> None:
    """Make sure that the table of leases has a row for each bucket."""
    _add_missing(connection, tables.lease.c.bucket, BUCKETS)


def _create(connection: Connection, tables: OutboxTables, keep: bool) -> None:
    create_alone(connection)
    locks_keys = connection.dialect.name in MYSQL
    # A new database gets the table of key locks in any case, so that Alembic finds nothing to add
    key_lock = [tables.key_lock] if not has_table(connection, tables.message) or locks_keys else []
    create_missing_tables(connection, tables.metadata, [tables.message, tables.lease, *key_lock])
    if locks_keys:
        _add_missing(connection, tables.key_lock.c.slot, KEY_LOCKS)
    add_missing_leases(connection, tables)
    if keep:
        _create_for_keeping(connection, tables, what_keeping_lacks(connection, tables))
    _create_optional(connection, tables)


def _create_optional(connection: Connection, tables: OutboxTables) -> None:
    """Create the optional tables, or log why not, because an application that does not use them must still start."""
    # On PostgreSQL an error would end the whole transaction
    apart = connection.begin_nested() if connection.dialect.name == "postgresql" else nullcontext()
    try:
        with lasting_faults(connection.engine.url), apart:
            create_missing_tables(connection, tables.metadata, tables.optional)
    except NotPermitted as error:
        logger.info("messages for later and schedules need tables that this user cannot make: %s", error.right)
    except (ConfigurationError, DBAPIError) as error:  # for example, MySQL has made a table but refused its indexes
        if connection.invalidated:
            raise
        logger.warning("messages for later and schedules cannot be used yet: %s", str(error).partition("\n")[0])


def _add_missing(connection: Connection, column: Column[int], count: int) -> None:
    """Insert a row for each number below `count` that `column` lacks."""
    there = set(connection.scalars(select(column)))
    if missing := [{column.key: number} for number in range(count) if number not in there]:
        connection.execute(insert(column.table), missing)


def _create_for_keeping(connection: Connection, tables: OutboxTables, lacking: Sequence[str]) -> None:
    try:
        create_missing_tables(connection, tables.metadata, tables.kept)
    except DBAPIError as error:
        said = str(error.orig).splitlines()[0]
        raise ConfigurationError(
            f"outbox.keep is set, but the database has no {' and no '.join(lacking)}, and it cannot be made: {said}; "
            "let a migration make it from reliamq.metadata"
        ) from error
    if connection.scalar(select(tables.replay.c.only)) is None:
        connection.execute(insert(tables.replay).values(only=1))
