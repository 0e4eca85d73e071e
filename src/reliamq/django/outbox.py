"""Adds messages to the outbox in Django's current transaction (O1)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from django.db import Error, connections
from pydantic import BaseModel

from reliamq.django.project import app
from reliamq.outbox import insert
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic

__all__ = ["add"]

M = TypeVar("M", bound=BaseModel)


def add(
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
) -> str:
    """Add ``model`` as a message for ``topic`` in the open ``transaction.atomic()``, and return the message's id.

    id: 1 to 200 printable characters, unique in the topic; None: a new id.
    Raises TransactionRequired outside of a transaction on the configured database, InvalidMessage, TooLarge, and
    Django's errors, such as IntegrityError if a message with this id still waits.
    """
    connection = connections[app.alias]
    connection.validate_no_broken_transaction()
    try:
        with connection.wrap_database_errors:
            return insert(connection, topic, model, id=id, headers=headers)
    except Error:
        connection.set_rollback(True)  # as the ORM does, so that a caller who catches it cannot commit half
        raise
