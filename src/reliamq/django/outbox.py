"""Adds messages to the outbox, and cancels them, in Django's current transaction (O1)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any, TypeVar

from django.db import Error, connections
from pydantic import BaseModel

from reliamq.django.project import app
from reliamq.outbox import cancel_inserted, insert
from reliamq.spi import ConfigurationError
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic

__all__ = ["add", "cancel"]

M = TypeVar("M", bound=BaseModel)


def add(
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    ignore_duplicate: bool = False,
) -> str:
    """Add `model` as a message for `topic` in the open `transaction.atomic()`, and return the message's id.

    id: 1 to 200 printable characters, unique in the topic; None: a new id.
    at, delay: send it only at this moment, or after this time, by the database's clock; see `reliamq.outbox.add`.
    ignore_duplicate: if a message with this id is still pending, keep that one and add nothing.
    Raises TransactionRequired outside of a transaction on the configured database, InvalidMessage, TooLarge, and
    Django's errors, such as IntegrityError if a message with this id still waits.
    """
    with _connection() as connection:
        return insert(
            connection, topic, model, id=id, headers=headers, at=at, delay=delay, ignore_duplicate=ignore_duplicate
        )


def cancel(topic: Topic[Any], id: str) -> bool:
    """Take back a message that was added with `at` or `delay`, in the open `transaction.atomic()`.

    Return whether it was still waiting; see `reliamq.outbox.cancel`.  Raises TransactionRequired outside of a
    transaction, ConfigurationError if `manage.py migrate` has not made the table, and Django's errors.
    """
    with _connection() as connection:
        return cancel_inserted(connection, topic, id)


@contextmanager
def _connection() -> Iterator[Any]:
    """Yield the connection of the configured database, whose transaction is rolled back if a statement fails."""
    connection = connections[app.alias]
    connection.validate_no_broken_transaction()
    try:
        with connection.wrap_database_errors:
            yield connection
    except (Error, ConfigurationError) as error:
        if isinstance(error, Error) or isinstance(error.__cause__, connection.Database.Error):
            connection.set_rollback(True)  # as the ORM does, so that a caller who catches it cannot commit half
        for note in getattr(error.__cause__, "__notes__", ()):  # Django copies only the driver's arguments
            error.add_note(note)
        raise
