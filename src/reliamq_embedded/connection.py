"""Opens the broker's file with durable commits, and creates the schema if the file is new."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib import resources
from pathlib import Path

from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_embedded.errors import opening_error
from reliamq_embedded.settings import Location

__all__ = ["APPLICATION_ID", "SCHEMA_VERSION", "connect", "has_table", "publishing_limit", "reject_incompatible_file"]

APPLICATION_ID = 0x524D5131  # "RMQ1", for PRAGMA application_id
SCHEMA_VERSION = 1
MIN_SQLITE_VERSION = (3, 35, 0)  # for UPDATE … RETURNING

_PAGE_BYTES = 8192  # measured to be a third faster than 4096 for rows of a few hundred bytes
_CACHE_KIBIBYTES = 8_192  # reads and writes are at the ends of the tables, so a larger cache does not help
_CHECKPOINT_PAGES = 4_000  # 32 MB of WAL, for fewer but longer checkpoints
_RESERVE_BYTES = 4 << 20  # lets a full broker drain: claiming and settling use space before they free any
_SCRATCH_TABLES = (  # in-memory temporary tables that pass rows from one statement to the next
    "touched (chain BLOB PRIMARY KEY, first INTEGER) WITHOUT ROWID",
    "returned (position INTEGER PRIMARY KEY, place INTEGER, due_at REAL, counts INTEGER, reason TEXT)",
)


def reject_incompatible_file(location: Location) -> None:
    """Raise `ConfigurationError` if the file belongs to another application or a newer reliamq, without touching it."""
    if location.path is None or location.is_missing():
        return

    try:
        # A normal connection would create the WAL files and write to the file when it closes. Reading the header with
        # Python is not an option either, because closing any descriptor drops this process's POSIX locks on the file.
        with closing(sqlite3.connect(f"{Path(location.path).as_uri()}?immutable=1", uri=True)) as connection:
            _check_owner(connection, location.url, location.path)
    except sqlite3.Error as error:
        failure = opening_error(error, location.url, location.path)
        if isinstance(failure, ConfigurationError):  # other errors may be due to a concurrent write; `connect` decides
            raise failure from error


def connect(location: Location) -> sqlite3.Connection:
    """Open the broker's file, and create the schema if it is new.

    Call this in the thread that will use the connection, while holding the file's `WriteLock`.

    Raises:
        ConfigurationError: The file belongs to another application or a newer reliamq, or SQLite is too old.
        BrokerUnavailable: The file cannot be opened or written.
    """
    path = location.path or ":memory:"
    _check_library(location.url)

    try:
        timeout = location.settings.patience_seconds
        connection = sqlite3.connect(path, isolation_level=None, timeout=timeout, cached_statements=256)
        try:
            _prepare(connection, location, path)
        except BaseException:
            connection.close()
            raise
    except (sqlite3.Error, OSError) as error:
        raise opening_error(error, location.url, path) from error
    return connection


def _check_library(url: str) -> None:
    if sqlite3.sqlite_version_info < MIN_SQLITE_VERSION:
        raise ConfigurationError(
            f"{url}: Python's SQLite is {sqlite3.sqlite_version}, but the embedded broker needs "
            f"{'.'.join(map(str, MIN_SQLITE_VERSION))} or newer; use a newer Python build, or another broker"
        )


def _prepare(connection: sqlite3.Connection, location: Location, path: str) -> None:
    is_new = _check_owner(connection, location.url, path)

    connection.execute(f"PRAGMA page_size = {_PAGE_BYTES}")
    if location.path is not None:
        _make_durable(connection, location.url, path)
    connection.execute(f"PRAGMA cache_size = -{_CACHE_KIBIBYTES}")
    connection.execute("PRAGMA temp_store = MEMORY")
    connection.execute("PRAGMA foreign_keys = OFF")  # the default in most builds; a deleted group refers to no topic

    if is_new:
        _create_schema(connection)
        if location.path is not None:
            _sync_folder(os.path.dirname(location.path))  # an fsync of the file does not persist its directory entry

    for table in _SCRATCH_TABLES:
        connection.execute(f"CREATE TEMP TABLE {table}")
    if location.settings.max_bytes is not None:
        _limit_pages(connection, location.settings.max_bytes + _RESERVE_BYTES)


def _check_owner(connection: sqlite3.Connection, url: str, path: str) -> bool:
    """Return whether the file is new. Raises `ConfigurationError` if it is not a broker's file of this version."""
    (application_id,) = connection.execute("PRAGMA application_id").fetchone()
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if application_id == APPLICATION_ID:
        if version != SCHEMA_VERSION:
            raise ConfigurationError(
                f"{url}: {path} has schema version {version}, but this reliamq supports {SCHEMA_VERSION}; "
                "it was written by a newer reliamq, so upgrade this one. The file was not modified."
            )
        return False

    (tables,) = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
    if application_id or version or tables:
        raise ConfigurationError(
            f"{url}: {path} is a SQLite database of another application ({tables} tables and indexes); "
            "give the broker a file of its own. The file was not modified."
        )
    return True


def _make_durable(connection: sqlite3.Connection, url: str, path: str) -> None:
    """Make every commit survive a power failure (P1). Raises `BrokerUnavailable` if the file system cannot."""
    (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("PRAGMA fullfsync = ON")  # on macOS, a plain fsync does not flush the drive's cache
    connection.execute("PRAGMA checkpoint_fullfsync = ON")
    connection.execute(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES}")

    (synchronous,) = connection.execute("PRAGMA synchronous").fetchone()
    if mode != "wal" or synchronous != 2:
        raise BrokerUnavailable(
            url,
            f"{path}: SQLite reports journal_mode={mode}, synchronous={synchronous} instead of wal, 2; "
            "the file system does not support these settings, so put the file on a local disk",
        )


def _sync_folder(folder: str) -> None:
    """Fsync a folder, so that its entries survive a power failure."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows, which does not need it
        return

    descriptor = os.open(folder, os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _limit_pages(connection: sqlite3.Connection, limit: int) -> None:
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    connection.execute(f"PRAGMA max_page_count = {limit // page_bytes}")


@contextmanager
def publishing_limit(connection: sqlite3.Connection, max_bytes: int | None) -> Iterator[None]:
    """Limit the file to `max_bytes` during the block, which keeps the reserve free for consumers."""
    if max_bytes is None:
        yield
        return

    _limit_pages(connection, max_bytes)
    try:
        yield
    finally:
        _limit_pages(connection, max_bytes + _RESERVE_BYTES)


def has_table(connection: sqlite3.Connection, name: str) -> bool:
    """Return whether a table exists.

    The tables that `schema.sql` lacks are created on first use. That keeps the schema version, so that older versions
    can share the file.
    """
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (name,)).fetchone() is not None


def _create_schema(connection: sqlite3.Connection) -> None:
    schema = resources.files(__package__).joinpath("schema.sql").read_text(encoding="utf-8")
    connection.executescript(  # if it fails, `connect` closes the connection, which rolls back
        f"BEGIN IMMEDIATE;\n{schema}\n"
        f"PRAGMA application_id = {APPLICATION_ID};\nPRAGMA user_version = {SCHEMA_VERSION};\nCOMMIT;"
    )
