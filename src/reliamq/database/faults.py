"""Classifies database errors: retriable conflicts, transient outages, and permanent errors."""

from __future__ import annotations

import re
import sqlite3
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import URL, Connection
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError

from reliamq.database.asyncpg_commits import defer_abort_check
from reliamq.database.urls import shown
from reliamq.parts.connecting import causes_of
from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.spi import ConfigurationError, NotPermitted

__all__ = [
    "InvalidCredentials",
    "codes_of",
    "has_code",
    "has_failed",
    "is_about_values",
    "is_busy",
    "is_integrity_error",
    "is_rejected_login",
    "is_retriable",
    "lacks_table",
    "permanent_errors",
]

RETRIABLE_STATES = {"40001", "40P01"}  # serialization failure, deadlock (PostgreSQL, appendix A)
RETRIABLE_MYSQL = {1020, 1205, 1213}  # changed since it was read (MariaDB 11.6), lock wait timeout, deadlock
LOCK_TIMEOUT_CODES = ("55P03", 1205)  # PostgreSQL, and MySQL and MariaDB
DATA_STATES = "22"  # data exceptions (PostgreSQL, appendix A)
DUPLICATE_KEY_CODES = ("23505", 1062)  # PostgreSQL, and MySQL and MariaDB
UNDEFINED_TABLE = "42P01"  # PostgreSQL, appendix A
IN_FAILED_TRANSACTION = "25P02"  # PostgreSQL, appendix A
IDLE = 0  # libpq's PQTRANS_IDLE
IN_TRANSACTION = 2  # libpq's PQTRANS_INTRANS; 3 is a failed transaction
NO_SUCH_TABLE = 1146  # MySQL and MariaDB
UNKNOWN_DATABASE = 1049  # MySQL and MariaDB
PERMISSION_DENIED_CODES = {"42501", 1044, 1142, 1143}
"""PostgreSQL's insufficient_privilege, and MySQL's access errors for a database, a table and a column."""
INVALID_URL_CODES = {"28000", "28P01", "3D000", "3F000", 1045, UNKNOWN_DATABASE, 3159}
"""PostgreSQL's codes for a wrong user, password, database and schema, and MySQL's for password, database and TLS."""
INVALID_FILE_ERRORS = ("SQLITE_CANTOPEN", "SQLITE_NOTADB", "SQLITE_PERM", "SQLITE_READONLY")
INVALID_TLS_ERRORS = (ssl.SSLError, ssl.SSLCertVerificationError)  # other subclasses indicate a broken connection
INVALID_URL_MESSAGES = re.compile(
    'authentication failed|no password supplied|(?:role|database) ".*" does not exist|permission denied for database|'
    "no pg_hba.conf entry|no such (?:user|database)|SSL was required|TLS is required|rejected SSL upgrade|"
    "certificate verify failed|root certificate file|"
    "invalid (?:connection option|port number|sslmode value)|insecure transport"
)
"""Messages that correspond to `INVALID_URL_CODES`, because psycopg's connection errors have no code."""
REJECTED_LOGIN_CODES = {"28000", "28P01", 1045, 1698, 1862, 3118, 4151}
"""PostgreSQL's codes for a wrong user and password, and MySQL's for those, an expired password and a locked account."""
REJECTED_LOGIN_MESSAGES = re.compile(
    'authentication failed|role ".*" (?:does not exist|is not permitted to log in)|no such user'
)


class InvalidCredentials(ConnectionError):
    """The credentials of a database have never worked.

    Like a wrong password in the URL, this stops the startup through `permanent_errors`, and is an outage to a handler.
    """


def is_rejected_login(error: BaseException) -> bool:
    """Return whether a driver failed to connect because the server rejected the user or the password."""
    if REJECTED_LOGIN_MESSAGES.search(str(error)):
        return True
    return any(codes_of(cause) & REJECTED_LOGIN_CODES for cause in causes_of(error)[:2])  # SQLAlchemy may wrap it


def is_retriable(error: BaseException) -> bool:
    """Return whether a transaction failed only because of a conflict with another one, and should be retried."""
    if not isinstance(error, DBAPIError):
        return False
    if isinstance(error.orig, sqlite3.OperationalError):
        return is_busy(error.orig)
    return not codes_of(error.orig).isdisjoint(RETRIABLE_STATES | RETRIABLE_MYSQL)


def is_busy(error: sqlite3.OperationalError) -> bool:
    """Return whether a statement failed because another connection has locked the SQLite file."""
    return _sqlite_name(error).startswith(("SQLITE_BUSY", "SQLITE_LOCKED"))


def is_about_values(error: BaseException) -> bool:
    """Return whether the database rejected a value, such as a string that is too long, and would reject it again."""
    if not isinstance(error, DBAPIError):
        return False
    codes = codes_of(error.orig)
    return isinstance(error, DataError) or any(str(code).startswith(DATA_STATES) for code in codes if code)


def is_integrity_error(error: BaseException | None) -> bool:
    """Return whether an error is an IntegrityError, or a duplicate key for which the driver has no such class."""
    if not isinstance(error, DBAPIError):
        return False
    return isinstance(error, IntegrityError) or not codes_of(error.orig).isdisjoint(DUPLICATE_KEY_CODES)


def lacks_table(error: BaseException, table: str) -> bool:
    """Return whether a statement failed because this table is missing."""
    if not isinstance(error, DBAPIError) or table not in str(error.orig):
        return False
    original: Any = error.orig
    if isinstance(original, sqlite3.OperationalError):  # a generic SQLITE_ERROR, identified only by its message
        return str(original).startswith("no such table")
    return not codes_of(original).isdisjoint({UNDEFINED_TABLE, NO_SUCH_TABLE})


def status_of(driver: Any) -> int | None:
    """Return libpq's transaction status, or None if reading it would take a round trip, as with asyncpg."""
    source = getattr(driver, "pgconn", None) or getattr(driver, "info", None)  # psycopg builds `info` on each access
    return getattr(source, "transaction_status", None)


def has_failed(connection: Connection) -> bool:
    """Return whether PostgreSQL has aborted the connection's transaction, so that COMMIT would roll it back.

    Call this just before the commit. With asyncpg, an abort that SQLAlchemy has not seen may go undetected here. The
    commit then raises TransactionRequired.
    """
    driver = connection.connection.driver_connection
    if status_of(driver) in (IDLE, IN_TRANSACTION) or defer_abort_check(driver):
        return False
    try:
        connection.exec_driver_sql("SELECT 1")
    except DBAPIError as error:
        if IN_FAILED_TRANSACTION not in codes_of(error.orig):
            raise
        return True
    return False


@contextmanager
def permanent_errors(url: URL) -> Iterator[None]:
    """Translate database errors that a retry cannot fix. Transient errors, such as an outage, propagate unchanged.

    Args:
        url: The database URL, for the error message.

    Raises:
        NotPermitted: The database user lacks a permission.
        ConfigurationError: The URL is wrong, for example its password.
    """
    try:
        yield
    except CredentialsUnavailable:  # its text may resemble that of a wrong URL
        raise
    except InvalidCredentials as error:
        raise ConfigurationError(f"{shown(url)}: {error}") from error
    except (DBAPIError, OSError) as error:
        original = getattr(error, "orig", error)
        codes = codes_of(original)
        summary = (str(original) or type(original).__name__).splitlines()[0]

        if codes & PERMISSION_DENIED_CODES:
            remedy = "grant SELECT, INSERT, UPDATE and DELETE on reliamq's tables, and CREATE to the user creating them"
            raise NotPermitted(shown(url), summary, remedy) from error

        is_misconfigured = (
            codes & INVALID_URL_CODES
            or _sqlite_name(original).startswith(INVALID_FILE_ERRORS)
            or type(original) in INVALID_TLS_ERRORS
        )
        if is_misconfigured or INVALID_URL_MESSAGES.search(summary):
            raise ConfigurationError(f"{shown(url)}: {summary}; correct the URL or the database setup") from error
        raise


def has_code(error: BaseException, *codes: object) -> bool:
    """Return whether a driver's error has one of these codes, also if other exceptions wrap it."""
    return any(not codes_of(cause).isdisjoint(codes) for cause in causes_of(error))


def codes_of(original: Any) -> set[object]:
    """Return the codes in a driver's error, such as PostgreSQL's SQLSTATE or MySQL's number."""
    first = next(iter(getattr(original, "args", ())), None)
    if isinstance(first, dict) and isinstance(first.get("C"), str):  # the fields of PostgreSQL's ErrorResponse
        return {first["C"]}

    number = next((code for code in (first, getattr(original, "errno", None)) if isinstance(code, int)), None)
    return {getattr(original, "sqlstate", None), getattr(original, "pgcode", None), number}


def _sqlite_name(original: Any) -> str:
    return getattr(original, "sqlite_errorname", None) or ""
