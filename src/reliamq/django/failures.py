"""Runs the Django admin's operations on parked rows and dead letters, with a timeout."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import anyio

from reliamq.app import Internals, Reliamq
from reliamq.app.recipients import Recipients
from reliamq.cli.output.errors import describe_error
from reliamq.django.project import app
from reliamq.history.extension import HistoryExtension
from reliamq.operations.failures import DeadLetterQueue, ParkedMessages
from reliamq.parts.identity import qualified_id
from reliamq.settings import HistorySettings, ReconcileSettings
from reliamq.spi import DeadLetterRecord, Message, ParkedRow, TopicSpec
from reliamq.topics import Topic

__all__ = [
    "PAGE_SIZE",
    "Entry",
    "OperationFailed",
    "drop_dead_letters",
    "drop_parked",
    "list_dead_letters",
    "list_parked",
    "replay",
    "requeue",
    "run_operation",
]


PAGE_SIZE = 100
"""The number of entries on a page. One more is read, to detect that the list continues."""
TIMEOUT_SECONDS = 15.0
"""Shorter than the usual request timeout of web servers, 30 s."""


class OperationFailed(Exception):
    """An operation on the broker or the database failed. The message gives the reason and contains no secrets."""


@dataclass(frozen=True, slots=True)
class Entry[T]:
    """A parked row or a dead letter, as the admin shows it. A parked row has an empty `group` and `traceback`."""

    record: T
    message: Message
    attempts: int
    since: datetime
    reason: str
    group: str = ""
    traceback: str = ""

    @property
    def key(self) -> str:
        """The value that identifies the entry in a form."""
        return json.dumps([self.message.topic, self.group, qualified_id(self.message)])


def run_operation[T](operation: Callable[[], Awaitable[T]]) -> T:
    """Run an async function from synchronous Django code.

    Raises:
        OperationFailed: A server returned an error, or did not respond within 15 s.
    """
    try:
        return anyio.run(_run_with_timeout, operation)
    except Exception as error:
        reason = describe_error(error)
        if reason is None:
            raise
        raise OperationFailed(reason) from error


async def _run_with_timeout[T](operation: Callable[[], Awaitable[T]]) -> T:
    with anyio.move_on_after(TIMEOUT_SECONDS):
        return await operation()
    raise TimeoutError(f"no response within {TIMEOUT_SECONDS:g} s")


async def list_parked() -> Sequence[Entry[ParkedRow]]:
    """Return the oldest parked rows of the application's topics."""
    rows = await ParkedMessages(app).oldest(PAGE_SIZE + 1, own_topics_only=True)
    return [Entry(parked, parked.row.message, parked.row.attempts, parked.parked_at, parked.error) for parked in rows]


async def requeue(rows: Sequence[ParkedRow]) -> int:
    """Return parked rows to the relay, and return how many were still parked."""
    return await ParkedMessages(app).requeue(parked.row.message for parked in rows)


async def drop_parked(rows: Sequence[ParkedRow]) -> int:
    """Delete parked rows permanently, and return how many were still parked."""
    return await ParkedMessages(app).drop(parked.row.message for parked in rows)


async def list_dead_letters() -> Sequence[Entry[DeadLetterRecord]]:
    """Return the oldest dead letters of the application's groups."""
    matches = await DeadLetterQueue(_RequestApp()).oldest(PAGE_SIZE + 1)
    return [
        Entry(record, record.message, record.attempts, record.died_at, record.reason, record.group, record.traceback)
        for record in matches.records
    ]


async def replay(
    records: Sequence[DeadLetterRecord], to_group: str | None = None, *, allow_repeats: bool = False
) -> int:
    """Redeliver messages to the groups in which they failed, or to `to_group`, and return how many."""
    return await DeadLetterQueue(_RequestApp()).replay(records, to_group=to_group, allow_repeats=allow_repeats)


async def drop_dead_letters(records: Sequence[DeadLetterRecord]) -> int:
    """Delete dead letters permanently, and return how many still existed."""
    return await DeadLetterQueue(_RequestApp()).drop(records)


class _RequestApp(Reliamq):
    """A copy of the application for one request, because concurrent requests cannot open the same instance."""

    def __init__(self) -> None:
        no_wait = timedelta(0)
        publisher = app.settings.publisher.model_copy(update={"close_deadline": no_wait})
        changes = {
            "profile": "default",
            "database": None,
            "leases": None,
            "history": HistorySettings(),
            "reconcile": ReconcileSettings(),
            "start_deadline": no_wait,
            "publisher": publisher,
        }
        super().__init__(app.settings.model_copy(update=changes))

    @property
    def topics(self) -> Mapping[str, Topic[Any]]:
        return app.topics

    def _recipients(self) -> Recipients:
        return Recipients(self.backend, app.topics, app.specs(), app.handlers)

    def specs(self) -> Sequence[TopicSpec]:
        return app.specs()

    def _dead_letter_history(self) -> HistoryExtension:
        return Internals(app).history
