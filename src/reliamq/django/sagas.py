"""Lets sagas store their steps in the `atomic()` block of a Django handler (G1)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import connections

from reliamq.django.statements import fetch_row, fetch_rows
from reliamq.outbox import cancel_inserted, insert
from reliamq.sagas.context import Outgoing
from reliamq.sagas.storage import SagaTransaction, Statement
from reliamq.topics import Topic

__all__ = ["current_transaction"]


@contextmanager
def current_transaction(alias: str) -> Iterator[SagaTransaction]:
    """Yield the transaction that is open in this thread on the database `alias`."""
    connection = connections[alias]
    with connection.wrap_database_errors:  # the guard recognizes a conflict only in Django's own errors
        yield _AtomicTransaction(connection)


class _AtomicTransaction:
    """A `SagaTransaction` on a Django connection."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    @property
    def dialect(self) -> str:
        return str(self._connection.vendor)

    def execute(self, statement: Statement, values: Mapping[str, object]) -> Sequence[Any] | None:
        return fetch_row(self._connection, statement, values)

    def fetch_all(self, query: Statement, values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
        return fetch_rows(self._connection, query, values)

    def add(self, message: Outgoing) -> str:
        topic, model, message_id, headers, delay = message
        return insert(self._connection, topic, model, id=message_id, headers=headers, delay=delay)

    def cancel(self, topic: Topic[Any], message_id: str) -> None:
        cancel_inserted(self._connection, topic, message_id)
