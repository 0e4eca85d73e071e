"""The page of one message: where dead letters and outbox have it, and all that they know of it."""

from __future__ import annotations

import base64
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Literal

from pydantic import Field
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.operations.failures import DeadLetterQueue
from reliamq.outbox.finding import FoundRow, find_rows
from reliamq.spi import DeadLetterRecord, Message
from reliamq.stores.database import open_database
from reliamq.telemetry.traceparent import trace_id_of
from reliamq.ui.access import User
from reliamq.ui.background import in_time, in_words
from reliamq.ui.failed_messages import tenant_names
from reliamq.ui.filters import Question, ref_of
from reliamq.ui.readings import plain_topics
from reliamq.ui.text import as_json, key_text

__all__ = ["Whereabouts", "WhichMessage", "whereabouts"]

logger = logging.getLogger("reliamq.ui")


class WhichMessage(Question):
    id: str = Field(min_length=1, max_length=1000)
    reveal: bool = Field(default=False, description="Show the body of a sensitive topic.  This is logged.")


@dataclass(frozen=True, slots=True)
class Content:
    """A message as it was published.  body_base64, body_text: None while the body is hidden."""

    topic: str
    type: str
    key: str | None
    source: str
    time: datetime
    content_type: str
    trace_id: str | None
    headers: dict[str, str]
    size: int
    body_base64: str | None
    body_text: str | None

    @classmethod
    def of(cls, message: Message, *, hides: bool) -> Content:
        body = (base64.b64encode(message.body).decode(), message.body.decode(errors="backslashreplace"))
        about = message.topic, message.type, key_text(message.key), message.source, message.time, message.content_type
        trace_id, headers = trace_id_of(message), dict(message.headers)
        return cls(*about, trace_id, headers, len(message.body), *((None, None) if hides else body))


@dataclass(frozen=True, slots=True)
class Sighting:
    """One place that has the message.  at: when it failed, was added, or is due.  ref: names it in an order."""

    state: Literal["dead", "parked", "waiting", "later"]
    at: datetime
    ref: str
    group: str
    tenant: str | None
    handler: str
    attempts: int
    error: str
    traceback: str
    message: Content


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """Where a message is.  It has no sighting while it is on its way, or once it is finished.

    troubles: a sentence for each place that could not be asked.
    """

    id: str
    sightings: list[Sighting]
    troubles: list[str]


async def whereabouts(app: Reliamq, which: WhichMessage, user: User) -> Whereabouts:
    """Look for a message.  Raises HTTPException if a user who may only read asks for a hidden body."""
    if which.reveal and not user.may_change:
        raise HTTPException(403, "Only an operator may see the bodies of a sensitive topic.")
    if which.reveal:
        logger.warning("%s has looked at the body of message %s", as_json(user.name), as_json(which.id))
    search, found = _Search(app, which), Whereabouts(which.id, [], [])
    await _add(found, "The dead letters", search.dead_letters)
    await _add(found, "The outbox", partial(search.outboxes, found))
    return found


async def _add(found: Whereabouts, place: str, look: Callable[[], Awaitable[list[Sighting]]]) -> None:
    try:
        found.sightings.extend(await in_time(look()))
    except Exception as error:  # the page shows it, beside what the other places know
        found.troubles.append(f"{place} cannot be read: {in_words(error)}")


class _Search:
    def __init__(self, app: Reliamq, which: WhichMessage) -> None:
        self._app, self._id, self._reveals, self._plain = app, which.id, which.reveal, plain_topics(app)

    async def dead_letters(self) -> list[Sighting]:
        matches = await DeadLetterQueue(self._app).find([self._id])
        return [self._dead(record) for record in matches.records]

    async def outboxes(self, found: Whereabouts) -> list[Sighting]:
        for tenant in await tenant_names(self._app):
            place = "The outbox" if tenant is None else f"The outbox of tenant '{tenant}'"
            await _add(found, place, partial(self._outbox, tenant))
        return []

    async def _outbox(self, tenant: str | None) -> list[Sighting]:
        async with open_database(self._app.settings, self._app.tenants, tenant) as engine:
            return [self._row(row, tenant) for row in await find_rows(engine, self._app.settings.tables, self._id)]

    def _dead(self, record: DeadLetterRecord) -> Sighting:
        where = ref_of(record.message, record.group, None), record.group, None, record.handler
        why = record.attempts, record.reason, record.traceback
        return Sighting("dead", record.died_at, *where, *why, self._content(record.message))

    def _row(self, row: FoundRow, tenant: str | None) -> Sighting:
        ref = ref_of(row.message, "", tenant)
        return Sighting(row.state, row.at, ref, "", tenant, "", row.attempts, row.error, "", self._content(row.message))

    def _content(self, message: Message) -> Content:
        return Content.of(message, hides=not self._reveals and message.topic not in self._plain)
