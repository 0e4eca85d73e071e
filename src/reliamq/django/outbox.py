"""Adds messages to the outbox, and cancels them, in Django's current transaction (O1)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

from django.db import Error, connections

from reliamq.django.project import app
from reliamq.outbox import cancel_inserted, insert
from reliamq.spi import ConfigurationError
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic

__all__ = ["add", "cancel"]


def add[M](
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    ignore_duplicate: bool = False,
    correlation_id: str | None = None,
) -> str:
    """Add a message to the outbox in the current `transaction.atomic()` block.

    Args:
        topic: The topic to publish to.
        model: The message body.
        id: The message id: 1 to 200 printable characters, unique in the topic. By default, a new id is generated.
        headers: Additional message headers.
        at: Do not publish before this time, by the database's clock. See `reliamq.outbox.add`.
        delay: Do not publish until this much time has passed, by the database's clock.
        ignore_duplicate: If a message with this id is still pending, keep that message and add nothing.
        correlation_id: See `reliamq.outbox.add`.

    Returns:
        The message id.

    Raises:
        TransactionRequired: No transaction is open on the configured database.
        InvalidMessage: The model, id or headers are invalid.
        TooLarge: The message exceeds the size limit.
        django.db.Error: The insert failed. It is an `IntegrityError` if a message with this id is still pending.
    """
    with _connection() as connection:
        return insert(
            connection,
            topic,
            model,
            id=id,
            headers=headers,
            at=at,
            delay=delay,
            ignore_duplicate=ignore_duplicate,
            correlation_id=correlation_id,
        )


def cancel(topic: Topic[Any], id: str) -> bool:
    """Cancel a message that was added with `at` or `delay`, in the current `transaction.atomic()` block.

    Returns:
        Whether the message was still waiting, and is now cancelled. See `reliamq.outbox.cancel`.

    Raises:
        TransactionRequired: No transaction is open on the configured database.
        ConfigurationError: `manage.py migrate` has not created the table for delayed messages.
        django.db.Error: The statement failed.
    """
    with _connection() as connection:
        return cancel_inserted(connection, topic, id)


@contextmanager
def _connection() -> Iterator[Any]:
    """Yield the connection to the configured database, and mark its transaction for rollback if a statement fails."""
    connection = connections[app.alias]
    connection.validate_no_broken_transaction()
    try:
        with connection.wrap_database_errors:
            yield connection
    except (Error, ConfigurationError) as error:
        if isinstance(error, Error) or isinstance(error.__cause__, connection.Database.Error):
            # As in the ORM, so that a caller that catches the error cannot commit a partial transaction
            connection.set_rollback(True)
        for note in getattr(error.__cause__, "__notes__", ()):  # Django copies only the driver's arguments
            error.add_note(note)
        raise
