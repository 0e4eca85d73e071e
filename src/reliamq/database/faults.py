"""Tells what an error of a database means: run the transaction again, wait, or correct something."""

from __future__ import annotations

import re
import sqlite3
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import URL, Connection
from sqlalchemy.exc import DataError, DBAPIError

from reliamq.database.urls import shown
from reliamq.spi import ConfigurationError, NotPermitted

__all__ = ["codes_of", "has_failed", "is_about_values", "is_busy", "is_retriable", "lacks_table", "lasting_faults"]
__all__ += ["IN_TRANSACTION", "known_status"]

RETRIABLE_STATES = {"40001", "40P01"}  # serialization failure, deadlock (PostgreSQL, appendix A)
RETRIABLE_MYSQL = {1020, 1205, 1213}  # changed since it was read (MariaDB 11.6), lock wait timeout, deadlock
DATA_STATES = "22"  # data exceptions (PostgreSQL, appendix A)
UNDEFINED_TABLE = "42P01"  # PostgreSQL, appendix A
IN_FAILED_TRANSACTION = "25P02"  # the same
IDLE, IN_TRANSACTION = 0, 2  # libpq's PQTRANS_IDLE and PQTRANS_INTRANS; 3 is a failed transaction
NO_SUCH_TABLE = 1146  # MySQL and MariaDB
DENIED = {"42501", 1044, 1142, 1143}
"""The user lacks a right: PostgreSQL's insufficient_privilege; MySQL's codes for a database, a table, a column."""
WRONG = {"28000", "28P01", "3D000", "3F000", 1045, 1049, 3159}
"""The URL is wrong: PostgreSQL's codes for user, password, database, schema; MySQL's for password, database, TLS."""
WRONG_FILES = ("SQLITE_CANTOPEN", "SQLITE_NOTADB", "SQLITE_PERM", "SQLITE_READONLY")
WRONG_FOR_TLS = (ssl.SSLError, ssl.SSLCertVerificationError)  # others of its kind tell of a connection that broke
WRONG_WORDS = re.compile(
    'authentication failed|no password supplied|(?:role|database) ".*" does not exist|permission denied for database|'
    "no pg_hba.conf entry|no such (?:user|database)|SSL was required|TLS is required|rejected SSL upgrade|"
    "certificate verify failed|root certificate file|"
    "invalid (?:connection option|port number|sslmode value)|insecure transport"
)
"""Texts that mean the same as `WRONG`, because psycopg gives no code for errors while it connects."""


def is_retriable(error: BaseException) -> bool:
    """Return whether a transaction failed only because of another transaction, so that it should be run again."""
    if not isinstance(error, DBAPIError):
        return False
    if isinstance(error.orig, sqlite3.OperationalError):
        return is_busy(error.orig)
    return not codes_of(error.orig).isdisjoint(RETRIABLE_STATES | RETRIABLE_MYSQL)


def is_busy(error: sqlite3.OperationalError) -> bool:
    """Return whether a statement failed because another connection has locked the SQLite file."""
    return _sqlite_name(error).startswith(("SQLITE_BUSY", "SQLITE_LOCKED"))


def is_about_values(error: BaseException) -> bool:
    """Return whether the database refused a value, such as a text that is too long, and would refuse it again."""
    if not isinstance(error, DBAPIError):
        return False
    codes = codes_of(error.orig)
    return isinstance(error, DataError) or any(str(code).startswith(DATA_STATES) for code in codes if code)


def lacks_table(error: BaseException, table: str) -> bool:
    """Return whether a statement failed because this table is missing."""
    if not isinstance(error, DBAPIError) or table not in str(error.orig):
        return False
    original: Any = error.orig
    if isinstance(original, sqlite3.OperationalError):  # a plain SQLITE_ERROR: only the text tells
        return str(original).startswith("no such table")
    return not codes_of(original).isdisjoint({UNDEFINED_TABLE, NO_SUCH_TABLE})


def known_status(connection: Connection) -> int | None:
    """Return libpq's status of a connection's transaction; None if only a round trip would tell, as with asyncpg."""
    return getattr(getattr(connection.connection.driver_connection, "info", None), "transaction_status", None)


def has_failed(connection: Connection) -> bool:
    """Return whether PostgreSQL has given up a connection's transaction, and would answer COMMIT with a rollback."""
    if known_status(connection) in (IDLE, IN_TRANSACTION):
        return False
    try:
        connection.exec_driver_sql("SELECT 1")
    except DBAPIError as error:
        if IN_FAILED_TRANSACTION not in codes_of(error.orig):
            raise
        return True
    return False


@contextmanager
def lasting_faults(url: URL) -> Iterator[None]:
    """Raise a clear error if the `with` block fails because of something that people have to correct.

    Raises NotPermitted if the database user lacks a right, and ConfigurationError if for example the password is wrong.
    """
    try:
        yield
    except (DBAPIError, OSError) as error:
        original = getattr(error, "orig", error)
        codes, said = codes_of(original), (str(original) or type(original).__name__).splitlines()[0]
        if codes & DENIED:
            remedy = "grant SELECT, INSERT, UPDATE and DELETE on the tables of reliamq, and CREATE to who makes them"
            raise NotPermitted(shown(url), said, remedy) from error
        is_wrong = codes & WRONG or _sqlite_name(original).startswith(WRONG_FILES) or type(original) in WRONG_FOR_TLS
        if is_wrong or WRONG_WORDS.search(said):
            raise ConfigurationError(f"{shown(url)}: {said}; correct the URL, or what it names") from error
        raise  # an outage, for example, so that the caller can wait


def codes_of(original: Any) -> set[object]:
    """Return the codes in a driver's error, such as PostgreSQL's SQLSTATE or MySQL's number."""
    first = next(iter(getattr(original, "args", ())), None)
    number = first if isinstance(first, int) else None
    return {getattr(original, "sqlstate", None), getattr(original, "pgcode", None), number}


def _sqlite_name(original: Any) -> str:
    return getattr(original, "sqlite_errorname", None) or ""
