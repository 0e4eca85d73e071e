"""Describes errors of brokers and databases in one line, and says which of them pass by themselves."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy.exc import DBAPIError, SQLAlchemyError, TimeoutError as PoolTimeout

from reliamq.database import lacks_table
from reliamq.spi import BrokerUnavailable, DurabilityError, ReliamqError, StoreUnavailable

__all__ = ["what_failed", "what_passes"]

OUTBOX_TABLE = "outbox"  # after any prefix
PASSING = (BrokerUnavailable, StoreUnavailable, DBAPIError, PoolTimeout, OSError)  # others mean a wrong URL


def what_failed(error: Exception) -> str | None:
    """Describe an error in one line.  Return None if it is no error of reliamq, of a database or of the system."""
    leaves = list(_leaves(error))
    if not all(isinstance(one, (ReliamqError, SQLAlchemyError, OSError)) for one in leaves):
        return None
    return "; ".join(dict.fromkeys(map(_line, leaves)))


def what_passes(error: Exception) -> str | None:
    """Describe an error in one line if it may pass by itself, such as a broker that is away; otherwise return None."""
    return what_failed(error) if all(map(_passes, _leaves(error))) else None


def _passes(error: BaseException) -> bool:
    if isinstance(error, DurabilityError):
        return error.passing
    return isinstance(error, PASSING)


def _line(error: BaseException) -> str:
    if lacks_table(error, OUTBOX_TABLE):
        return (
            "the database has no outbox yet, or is not the application's (a relative sqlite:/// path begins in this "
            "folder); its tables are made when the application starts, or by 'await app.create_tables()'"
        )
    if isinstance(error, SQLAlchemyError):
        return f"the database: {str(error).splitlines()[0]}"
    return str(error) if isinstance(error, ReliamqError) else f"{type(error).__name__}: {error}"


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for one in error.exceptions:
            yield from _leaves(one)
    else:
        yield error
