"""The outbox tables, as SQLAlchemy metadata.

- `reliamq_outbox` has a row for each unsent message.
- `reliamq_outbox_lease` records which relay owns each bucket of keys.
- `reliamq_outbox_key_lock` provides the key locks on MySQL and MariaDB.
- `reliamq_outbox_sent` and `reliamq_outbox_replay` exist if sent rows are retained (O7).
- `reliamq_outbox_later` holds the delayed messages that are not due yet.
- `reliamq_outbox_schedule` records the progress of each cron schedule.

Times are seconds since the Unix epoch by the database clock, except in the column `time`, which holds the message's own
timestamp as text. The classes define the tables with their default names. Statements use `OutboxTables`, which applies
the configured prefix and schema.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Mapping, Sequence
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
    func,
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
    now_seconds,
    permanent_errors,
    renamed,
)
from reliamq.database.schema.tables import are_complete
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, Message, NotPermitted, rfc3339
from reliamq.spi.messages import CORRELATION_HEADER

__all__ = [
    "BUCKETS",
    "CORRELATED",
    "INDEXED_KEY",
    "KEPT_TABLES",
    "KEY_LOCKS",
    "MAX_INDEXED_KEY_BYTES",
    "NEW_ROW",
    "OutboxKeyLock",
    "OutboxLease",
    "OutboxMessage",
    "OutboxReplay",
    "OutboxTables",
    "SentMessage",
    "add_missing_key_locks",
    "add_missing_leases",
    "bucket_of",
    "columns_of",
    "create_tables",
    "create_tables_async",
    "describe_missing_retention",
    "is_created",
    "metadata",
    "outbox_tables",
]

logger = logging.getLogger("reliamq.outbox")
KEY_LOCKS = 1024
"""The number of rows in `reliamq_outbox_key_lock`. Transactions whose keys hash to the same row block each other."""
BUCKETS = 64
"""The number of buckets that keys are hashed into. It cannot change, because each row stores its bucket number."""
NEW_ROW: dict[str, object] = {"attempts": 0, "available_at": 0.0}
"""The defaults that SQLAlchemy, and not the database, gives to an outbox row."""
MAX_INDEXED_KEY_BYTES = 2000
"""PostgreSQL does not index longer keys, because it rejects a row whose B-tree entry exceeds 2,704 bytes."""
INDEXED_KEY = f"octet_length(key) <= {MAX_INDEXED_KEY_BYTES}"
"""The predicate of PostgreSQL's indexes of keys. A query must repeat it."""
CORRELATED = f"headers ^@ '{{\"{CORRELATION_HEADER}\"'"
"""The predicate of PostgreSQL's indexes of correlation ids. A query must repeat it."""


class _Tables(DeclarativeBase):
    metadata = MetaData()


metadata = _Tables.metadata


class _MessageColumns:
    """The columns that all message tables share."""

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


def _lookup_indexes(table: str) -> tuple[Index, Index]:
    """Return the indexes that find the rows of a table by key and by correlation id.

    They are on plain columns, because Alembic cannot compare indexes on expressions in every database. The correlation
    id is the first member of `headers`, so it is found by a prefix search. PostgreSQL's SP-GiST takes text of any size.
    """
    by_key = Index(
        f"{table}_key",
        "key",
        "position",
        sqlite_where=text('"key" IS NOT NULL'),
        postgresql_where=text(INDEXED_KEY),
        mysql_length={"key": 100},
        mariadb_length={"key": 100},
    )
    by_correlation_id = Index(
        f"{table}_chain",
        "headers",
        sqlite_where=text("headers IS NOT NULL"),
        postgresql_using="spgist",
        postgresql_where=text(CORRELATED),
        mysql_length=150,
        mariadb_length=150,
    )
    return by_key, by_correlation_id


class OutboxMessage(_MessageColumns, _Tables):
    """A message that is pending, or that is parked because the broker has rejected it too often (O5).

    Attributes:
        position: Increases in commit order within a key.
        bucket: The hash bucket of the key. Only one relay at a time sends the rows of a bucket.
        attempts: How many times the broker has rejected the message.
        error: The reason for the last rejection.
        available_at: When the message may be retried, or 0 if it can be sent immediately.
        parked_at: When the message was parked, or None.
    """

    __tablename__ = "reliamq_outbox"
    __table_args__ = (
        # An id is unique within its topic. It comes first in the index, because operators look up rows by id.
        UniqueConstraint("message_id", "topic"),
        # A relay reads the rows of a bucket in order. A partial index, where supported, leaves out parked rows.
        Index(
            "reliamq_outbox_waiting",
            "bucket",
            "position",
            sqlite_where=text("parked_at IS NULL"),
            postgresql_where=text("parked_at IS NULL"),
        ),
        # Few rows are waiting for a retry, so this index stays nearly empty.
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
    """The lease of a bucket: which relay may send its rows, and until when."""

    __tablename__ = "reliamq_outbox_lease"
    __table_args__ = BY_BYTES

    bucket: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    owner: Mapped[str | None] = mapped_column(String(100))
    until: Mapped[float] = mapped_column(Double, default=0.0)


class SentMessage(_MessageColumns, _Tables):
    """A message that the broker has confirmed, retained so that it can be replayed (O7).

    Attributes:
        position: The row's position in `reliamq_outbox`, which a replay restores.
        sent_at: When the relay recorded the broker's confirmation.
    """

    __tablename__ = "reliamq_outbox_sent"
    __table_args__ = (
        Index("reliamq_outbox_sent_at", "sent_at"),
        Index("reliamq_outbox_sent_id", "message_id"),
        *_lookup_indexes(__tablename__),
        BY_BYTES,
    )

    position: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=False
    )
    message_id: Mapped[str] = mapped_column(String(200))  # not unique: an id may be reused once its message is sent
    sent_at: Mapped[float] = mapped_column(Double)


class OutboxReplay(_Tables):
    """A single row with the number of the last replay: its time in milliseconds, or a counter in older versions."""

    __tablename__ = "reliamq_outbox_replay"
    __table_args__ = BY_BYTES

    only: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    number: Mapped[int] = mapped_column(BigInteger, default=0)


class OutboxKeyLock(_Tables):
    """Rows that transactions lock on MySQL and MariaDB when they add a message with a key."""

    __tablename__ = "reliamq_outbox_key_lock"
    __table_args__ = BY_BYTES

    slot: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)


class DelayedMessage(_MessageColumns, _Tables):
    """A delayed message, which moves to the outbox at `due_at`. `position` orders messages with the same due time."""

    __tablename__ = "reliamq_outbox_later"
    __table_args__ = (
        Index("reliamq_outbox_later_id", "message_id", "topic", unique=True),
        Index("reliamq_outbox_later_due", "due_at", "position"),
        *_lookup_indexes(__tablename__),
        {"sqlite_autoincrement": True, **BY_BYTES},
    )

    position: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True
    )
    message_id: Mapped[str] = mapped_column(String(200))
    due_at: Mapped[float] = mapped_column(Double)
    created_at: Mapped[float] = mapped_column(Double, default=now_seconds())


class OutboxSchedule(_Tables):
    """The progress of a cron schedule.

    Attributes:
        rule: A checksum of the cron expression and the time zone with which the row was last written.
        done_until: Every run up to this time was either added to the outbox or skipped.
    """

    __tablename__ = "reliamq_outbox_schedule"
    __table_args__ = BY_BYTES

    name: Mapped[str] = mapped_column(String(150), primary_key=True)
    rule: Mapped[int] = mapped_column(BigInteger)
    done_until: Mapped[int] = mapped_column(BigInteger)


class OutboxTables:
    """The tables of one outbox, with the prefix and schema in `settings`."""

    def __init__(self, settings: TableSettings) -> None:
        self.settings = settings
        self.metadata = metadata if settings == DEFAULT_TABLES else renamed(metadata, settings.prefix, settings.schema)

        by_name = {table.name.removeprefix(settings.prefix): table for table in self.metadata.sorted_tables}
        self.message = by_name["outbox"]
        self.lease = by_name["outbox_lease"]
        self.key_lock = by_name["outbox_key_lock"]
        self.sent = by_name["outbox_sent"]
        self.replay = by_name["outbox_replay"]
        self.later = by_name["outbox_later"]
        self.schedule = by_name["outbox_schedule"]

    @property
    def optional(self) -> Sequence[Table]:
        """The tables that were added after the first release. An application needs them only if it uses them."""
        return self.later, self.schedule

    @property
    def kept(self) -> Sequence[Table]:
        """The tables that are needed only if sent rows are retained."""
        return self.sent, self.replay

    @property
    def lookup_indexes(self) -> Sequence[Index]:
        """The indexes that only message history needs. Tables from older versions get them through a migration."""
        by_name = {str(index.name): index for table in (self.sent, self.later) for index in table.indexes}
        names = ("sent_id", "sent_key", "sent_chain", "later_key", "later_chain")
        return [by_name[f"{self.settings.prefix}outbox_{name}"] for name in names]


@cache  # statements are cached per `OutboxTables` instance
def outbox_tables(settings: TableSettings) -> OutboxTables:
    """Return the outbox tables for these settings."""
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
        "headers": _headers_as_json(message.headers) if message.headers else None,
        "body": message.body,
    }


def _headers_as_json(headers: Mapping[str, str]) -> str:
    """Serialize headers with the correlation id first, where an index finds it."""
    if CORRELATION_HEADER in headers:
        return json.dumps({CORRELATION_HEADER: headers[CORRELATION_HEADER], **headers})
    return json.dumps(dict(headers))


def bucket_of(message: Message) -> int:
    """Return the number of the bucket to which a message belongs."""
    # Messages with the same topic and key share a bucket. Only one relay at a time sends a bucket, which keeps order
    hashed = message.id.encode() if message.key is None else message.topic.encode() + b"\0" + message.key
    return zlib.crc32(hashed) % BUCKETS


def describe_missing_retention(connection: Connection, tables: OutboxTables) -> list[str]:
    """Describe each table or row that the database lacks for retaining sent messages."""
    missing = [f"table {table.name}" for table in tables.kept if not has_table(connection, table)]
    if not missing and connection.scalar(select(tables.replay.c.only)) is None:
        return [f"row in table {tables.replay.name}"]
    return missing


def create_tables(engine: Engine, *, keep: bool = False, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create the missing outbox tables and their initial rows.

    A failure with the optional tables, for delayed messages and schedules, is only logged.

    Args:
        engine: The database.
        keep: Also create the tables for sent rows, which the setting `outbox.keep` needs (O7).
        tables: The table prefix and schema, such as `app.settings.tables`. A missing schema is created too.

    Raises:
        ConfigurationError: The user may not create a table, or an existing table lacks a column or an index.
    """
    with permanent_errors(engine.url), engine.begin() as connection:
        _create(connection, outbox_tables(tables), keep)


async def create_tables_async(
    engine: AsyncEngine, *, keep: bool = False, tables: TableSettings = DEFAULT_TABLES
) -> None:
    """Create the missing outbox tables with an async engine. See `create_tables`."""
    with permanent_errors(engine.url):
        async with engine.begin() as connection:
            await connection.run_sync(_create, outbox_tables(tables), keep)


def add_missing_leases(connection: Connection, tables: OutboxTables) -> None:
    """Ensure that the lease table has a row for each bucket."""
    _add_missing(connection, tables.lease.c.bucket, BUCKETS)


def add_missing_key_locks(connection: Connection, tables: OutboxTables) -> None:
    """Ensure that the table of key locks, which only MySQL and MariaDB use, has all its rows."""
    _add_missing(connection, tables.key_lock.c.slot, KEY_LOCKS)


def is_created(connection: Connection, settings: TableSettings, other_tables: Sequence[Table], *, keep: bool) -> bool:
    """Return whether `create_tables` has nothing to do, and `other_tables` are complete too."""
    tables = outbox_tables(settings)
    row_counts = {tables.lease: BUCKETS}
    if connection.dialect.name in MYSQL:
        row_counts[tables.key_lock] = KEY_LOCKS
    if keep:
        row_counts[tables.replay] = 1

    needed = [tables.message, *row_counts, *tables.optional, *([tables.sent] if keep else []), *other_tables]
    if not are_complete(connection, needed, tables.lookup_indexes):
        return False

    counts = select(*(select(func.count()).select_from(table).scalar_subquery() for table in row_counts))
    return list(connection.execute(counts).one()) == list(row_counts.values())


def _create(connection: Connection, tables: OutboxTables, keep: bool) -> None:
    create_alone(connection)
    locks_keys = connection.dialect.name in MYSQL
    # A new database always gets the key lock table, so that Alembic detects no difference
    key_lock = [tables.key_lock] if not has_table(connection, tables.message) or locks_keys else []
    create_missing_tables(connection, tables.metadata, [tables.message, tables.lease, *key_lock])

    if locks_keys:
        add_missing_key_locks(connection, tables)
    add_missing_leases(connection, tables)
    if keep:
        _create_retention_tables(connection, tables, describe_missing_retention(connection, tables))
    _create_optional(connection, tables)


def _create_optional(connection: Connection, tables: OutboxTables) -> None:
    """Create the optional tables, and only log a failure, because an application that does not use them must start."""
    # On PostgreSQL, an error outside of a savepoint would abort the whole transaction
    savepoint = connection.begin_nested() if connection.dialect.name == "postgresql" else nullcontext()
    try:
        with permanent_errors(connection.engine.url), savepoint:
            create_missing_tables(connection, tables.metadata, tables.optional, optional_indexes=tables.lookup_indexes)
    except NotPermitted as error:
        logger.info("delayed messages and schedules need tables that this user cannot create: %s", error.right)
    except (ConfigurationError, DBAPIError) as error:  # for example, MySQL created a table but refused its indexes
        if connection.invalidated:
            raise
        logger.warning("delayed messages and schedules cannot be used yet: %s", str(error).partition("\n")[0])


def _add_missing(connection: Connection, column: Column[int], count: int) -> None:
    """Insert a row for each number below `count` that `column` lacks."""
    existing = set(connection.scalars(select(column)))
    if missing := [{column.key: number} for number in range(count) if number not in existing]:
        connection.execute(insert(column.table), missing)


def _create_retention_tables(connection: Connection, tables: OutboxTables, lacking: Sequence[str]) -> None:
    try:
        create_missing_tables(connection, tables.metadata, tables.kept, optional_indexes=tables.lookup_indexes)
    except DBAPIError as error:
        summary = str(error.orig).splitlines()[0]
        raise ConfigurationError(
            f"outbox.keep is set, but the database has no {' and no '.join(lacking)}, and it cannot be created: "
            f"{summary}; add the tables of reliamq.metadata with a migration"
        ) from error
    if connection.scalar(select(tables.replay.c.only)) is None:
        connection.execute(insert(tables.replay).values(only=1))
