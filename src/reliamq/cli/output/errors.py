"""Summarizes broker and database errors in one line, and tells transient errors from permanent ones."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy.exc import SQLAlchemyError

from reliamq.database import lacks_table
from reliamq.outages import may_be_transient
from reliamq.spi import ReliamqError

__all__ = ["describe_error", "describe_transient_error"]

OUTBOX_TABLE = "outbox"  # without the configured prefix


def describe_error(error: Exception) -> str | None:
    """Describe an error of reliamq, a database or the operating system in one line. Return None for other errors."""
    leaves = list(_flatten(error))
    if not all(isinstance(leaf, (ReliamqError, SQLAlchemyError, OSError)) for leaf in leaves):
        return None
    return "; ".join(dict.fromkeys(map(_describe_leaf, leaves)))


def describe_transient_error(error: Exception) -> str | None:
    """Describe a transient error, such as an unavailable broker, in one line. Return None for other errors."""
    return describe_error(error) if all(map(may_be_transient, _flatten(error))) else None


def _describe_leaf(error: BaseException) -> str:
    if lacks_table(error, OUTBOX_TABLE):
        return (
            "the database has no outbox yet, or is not the application's (a relative sqlite:/// path starts in the "
            "working directory); the tables are created when the application starts, or by 'await app.create_tables()'"
        )
    if isinstance(error, SQLAlchemyError):
        return f"database error: {str(error).splitlines()[0]}"
    return str(error) if isinstance(error, ReliamqError) else f"{type(error).__name__}: {error}"


def _flatten(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for child in error.exceptions:
            yield from _flatten(child)
    else:
        yield error
