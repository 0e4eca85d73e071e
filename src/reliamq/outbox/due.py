"""Argument checks and statements for delayed messages, shared by sessions and plain connections."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from typing import Any

from sqlalchemy import ColumnElement, Delete, Select, Table, bindparam, delete, select
from sqlalchemy.exc import DBAPIError

from reliamq.database import lacks_table, now_seconds
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import check_time, need

__all__ = [
    "LONG_DELAY_SECONDS",
    "WAS_DUE_HEADER",
    "Due",
    "cancellation",
    "checked_id",
    "due_of",
    "explain_missing_table",
    "missing_table",
    "replacement",
    "was_due_at",
]

WAS_DUE_HEADER = "reliamq-was-due"
"""Keeps the due time (a Unix time) for message history, because the tables of due and sent rows have no such column.

Relays send this header only after a delay of more than `LONG_DELAY_SECONDS`, so that the age of a dead letter can be
measured from it. Those of some older versions always send it, which is harmless.
"""
LONG_DELAY_SECONDS = 86_400.0


@dataclass(frozen=True, slots=True)
class Due:
    """When a message is due. `seconds` is a delay from the database's current time if `is_delay`, else a Unix time."""

    seconds: float
    is_delay: bool

    @staticmethod
    def after(seconds: Any) -> ColumnElement[float]:
        """Return a SQL expression for the time `seconds` from now."""
        return now_seconds() + seconds  # type: ignore[no-any-return]  # a number, or SQL for one


def due_of(topic: str, at: datetime | None, delay: timedelta | None) -> Due | None:
    """Return when a message is due, or None if it is not delayed. An invalid argument raises ConfigurationError."""
    if delay is not None:
        need(at is None, f"topic '{topic}': at", "None if there is a delay", at)
        check_time(f"topic '{topic}': delay", delay, may_be_zero=True)
        return Due(delay.total_seconds(), is_delay=True)

    if at is None:
        return None

    is_aware = isinstance(at, datetime) and at.utcoffset() is not None
    need(is_aware, f"topic '{topic}': at", "a datetime with a time zone, such as datetime.now(UTC)", at)
    return Due(at.timestamp(), is_delay=False)


def was_due_at(headers: Mapping[str, str]) -> float:
    """Return the Unix time in `WAS_DUE_HEADER`, or 0 if there is none."""
    try:
        return float(headers[WAS_DUE_HEADER])
    except KeyError, ValueError:  # ignore a header that reliamq did not write
        return 0.0


def checked_id(topic: str, id: str) -> str:
    """Return the id of a message to cancel, or raise ConfigurationError if it is not a valid message id."""
    need(isinstance(id, str) and id.isprintable(), f"topic '{topic}': id", "the text that outbox.add returned", id)
    return id


@cache
def cancellation(table: Table) -> Delete:
    """Return the statement that cancels a message. Its parameters are `topic` and `id`."""
    return delete(table).where(table.c.message_id == bindparam("id"), table.c.topic == bindparam("topic"))


@cache
def replacement(table: Table) -> Select[Any]:
    """Return the query for a row that `cancellation` has missed. It takes the same parameters.

    On PostgreSQL, a DELETE that waits for a transaction does not see the rows that this transaction inserts. So it
    deletes nothing if the transaction cancels the message and adds it again. Callers repeat the DELETE until this
    """
    return select(table.c.position).where(table.c.message_id == bindparam("id"), table.c.topic == bindparam("topic"))


def missing_table(table: Table) -> ConfigurationError:
    """Return the error for a missing optional table, which only some features need."""
    return ConfigurationError(
        f"the database has no table {table.fullname}; start the application once as a user who may create tables, or "
        "create it with a migration (Alembic detects it from reliamq.metadata; with Django, run 'manage.py migrate')"
    )


@contextmanager
def explain_missing_table(table: Table) -> Iterator[None]:
    """Translate a SQLAlchemy or driver error about this missing table into the error of `missing_table`."""
    try:
        yield
    except Exception as error:  # driver errors have no common base class
        if lacks_table(error if isinstance(error, DBAPIError) else DBAPIError(None, None, error), table.name):
            raise missing_table(table) from error
        raise
