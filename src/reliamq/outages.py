"""Decides whether an error is an outage. `classify_error` is the basis of every answer.

Its answer can be uncertain, so each caller asks the question whose mistakes it can afford:

- `is_outage` is true only for a certain outage. It suits a caller that would otherwise wait for ever.
- `may_be_transient` adds the errors of a database that responds. It suits a caller that logs and retries.
- `may_be_outage` is false only if a transaction or a value is known to be at fault. It suits a caller that would
  otherwise count an attempt, and finally dead-letter a valid message.
- `is_dependency_outage` judges an error of the user's code, which may come from any library, or be a bug.
"""

from __future__ import annotations

import errno
import socket
import ssl
from enum import Enum, auto

from reliamq.spi import BrokerUnavailable, DurabilityError, EffectBusy, ReliamqError, StoreUnavailable, Unconfirmed

__all__ = [
    "ErrorKind",
    "classify_error",
    "is_broker_outage",
    "is_dependency_outage",
    "is_outage",
    "may_be_outage",
    "may_be_transient",
]

OUTAGE_STATES = ("08", "28", "3D", "53", "55", "57")
"""The SQLSTATE classes of a refused or lost connection, and of a timeout."""
OUTAGE_NUMBERS = {1040, 1045, 1049, 1053, 1203, 2002, 2003, 2006, 2013}
"""MySQL's errors for a refused or lost connection."""
TRANSIENT_NUMBERS = {1047, 1927, 1969, 3024}
"""A Galera node that is not ready, a killed connection, and the statement timeouts of MariaDB and MySQL."""
WRONG_STATE = "55000"
"""PostgreSQL's object_not_in_prerequisite_state. It is in the class of a lock timeout, but a statement causes it."""
NETWORK_NUMBERS = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL}
CLIENT_ERRORS = {
    "botocore": {"HTTPClientError"},
    "httpx": {"NetworkError", "RemoteProtocolError", "TimeoutException"},
    "httpx2": {"NetworkError", "RemoteProtocolError", "TimeoutException"},
    "redis": {"ClusterDownError", "ReadOnlyError", "TimeoutError"},
    "requests": {"ChunkedEncodingError", "Timeout"},
    "sqlalchemy": {"TimeoutError"},
    "urllib3": {"ProtocolError", "TimeoutError"},
}
"""The classes for an outage whose names do not end in `ConnectionError`, by package. None of them is imported."""
MAX_CAUSES = 10


class ErrorKind(Enum):
    """The cause of an error."""

    BROKER_OUTAGE = auto()
    """A broker is unreachable, or is still catching up after a restart."""
    OUTAGE = auto()
    """A database or a lease store is unreachable, refuses connections, or has not responded in time."""
    CONFLICT = auto()
    """A transaction failed only because of a concurrent one."""
    INVALID_VALUE = auto()
    """The database has rejected a value, and would reject it again."""
    DATABASE_ERROR = auto()
    """The database has failed a statement for another reason, such as a missing table or a read-only server."""
    OTHER = auto()
    """Anything else, such as a wrong setting or a bug."""


def classify_error(error: BaseException) -> ErrorKind:
    """Return the cause of an error of reliamq, SQLAlchemy, a native driver or the operating system."""
    match error:
        case BrokerUnavailable() | DurabilityError(passing=True):
            return ErrorKind.BROKER_OUTAGE
        case StoreUnavailable() | OSError():  # includes TimeoutError and unavailable credentials
            return ErrorKind.OUTAGE
        case EffectBusy():  # without a cause, another attempt is in progress
            return ErrorKind.OTHER if error.__cause__ is None else ErrorKind.OUTAGE
        case UnicodeError():  # a driver cannot encode the value
            return ErrorKind.INVALID_VALUE
        case ReliamqError():
            return ErrorKind.OTHER
    return _classify_database_error(error)


def _classify_database_error(error: BaseException) -> ErrorKind:
    import sqlite3  # an application without a database loads none of these

    from sqlalchemy import exc

    from reliamq.database.conflicts import is_conflict
    from reliamq.database.faults import DATA_STATES, RETRIABLE_STATES, codes_of, is_about_values

    if isinstance(error, exc.TimeoutError | exc.DisconnectionError | exc.PendingRollbackError):
        return ErrorKind.OUTAGE

    native_state = str(getattr(error, "sqlstate", None) or "")
    if is_conflict(error) or native_state in RETRIABLE_STATES:
        return ErrorKind.CONFLICT
    if is_about_values(error) or native_state.startswith(DATA_STATES):
        return ErrorKind.INVALID_VALUE

    if isinstance(error, exc.DBAPIError):
        codes = codes_of(error.orig) - {None}
        if not codes:  # PostgreSQL's drivers have no code for a connection error
            return ErrorKind.DATABASE_ERROR if isinstance(error.orig, sqlite3.Error) else ErrorKind.OUTAGE
    elif native_state:
        codes = {native_state}
    else:
        return ErrorKind.OTHER

    has_outage_state = any(isinstance(code, str) and code.startswith(OUTAGE_STATES) for code in codes)
    return ErrorKind.OUTAGE if has_outage_state or codes & OUTAGE_NUMBERS else ErrorKind.DATABASE_ERROR


def is_broker_outage(error: BaseException | None) -> bool:
    return error is not None and classify_error(error) is ErrorKind.BROKER_OUTAGE


def is_outage(error: BaseException) -> bool:
    return classify_error(error) in (ErrorKind.BROKER_OUTAGE, ErrorKind.OUTAGE)


def may_be_transient(error: BaseException) -> bool:
    return classify_error(error) not in (ErrorKind.INVALID_VALUE, ErrorKind.OTHER)


def may_be_outage(error: BaseException) -> bool:
    return classify_error(error) not in (ErrorKind.INVALID_VALUE, ErrorKind.CONFLICT)


def is_dependency_outage(error: BaseException | None, depth: int = 0) -> bool:
    """Return whether an error or its cause is a connection error, a timeout or a transient error of a database.

    Only `raise … from` is followed, because an error that merely occurs in an `except` block may be a bug.
    """
    if error is None or depth > MAX_CAUSES:
        return False
    if isinstance(error, BaseExceptionGroup):
        return all(is_dependency_outage(member, depth + 1) for member in error.exceptions)

    is_own_outage = isinstance(error, ReliamqError) and (isinstance(error, Unconfirmed) or is_outage(error))
    if is_own_outage or _is_network_error(error) or _is_transient_database_error(error):
        return True

    reason = getattr(error, "reason", None)  # urllib keeps the cause there
    return is_dependency_outage(reason if isinstance(reason, OSError) else error.__cause__, depth + 1)


def _is_network_error(error: BaseException) -> bool:
    if isinstance(error, TimeoutError | socket.gaierror | ssl.SSLEOFError):
        return True
    # asyncio drops the error number if it has tried several addresses of a host
    if isinstance(error, OSError) and (error.errno in NETWORK_NUMBERS or str(error).startswith("Multiple exceptions")):
        return True

    return any(
        kind.__name__.endswith("ConnectionError") or kind.__name__ in CLIENT_ERRORS.get(_package_of(kind), ())
        for kind in type(error).__mro__
    )


def _is_transient_database_error(error: BaseException) -> bool:
    from sqlalchemy.exc import DBAPIError

    from reliamq.database.connecting.servers import REFUSES_WRITES
    from reliamq.database.faults import codes_of

    # Django's classes have no codes, and the driver's error is their cause
    classes = [kind for kind in type(error).__mro__ if _package_of(kind) != "django"]
    is_operational = any(kind.__name__ == "OperationalError" for kind in classes)
    if not isinstance(error, DBAPIError):
        if not is_operational and not hasattr(error, "sqlstate"):
            return False
        error = DBAPIError(None, None, error)

    codes = codes_of(error.orig) - {None}
    if error.connection_invalidated or codes & (REFUSES_WRITES | TRANSIENT_NUMBERS):
        return True
    if WRONG_STATE in codes or not (codes or is_operational):  # a driver also has no code for a wrong parameter
        return False
    return classify_error(error) in (ErrorKind.OUTAGE, ErrorKind.CONFLICT)


def _package_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]
