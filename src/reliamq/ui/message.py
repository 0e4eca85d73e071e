"""Looks up one message in the history, the dead-letter queue and the outbox."""

from __future__ import annotations

import base64
import logging
from collections.abc import Awaitable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from pydantic import Field
from sqlalchemy.ext.asyncio import AsyncEngine
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.history.results import MessageHistory
from reliamq.operations.bodies import MAX_SHOWN_BYTES, has_codec, show_body
from reliamq.operations.failures import DeadLetterQueue
from reliamq.outbox.finding import FoundRow, find_rows
from reliamq.runtime.text import key_text
from reliamq.spi import DeadLetterRecord, Message
from reliamq.telemetry.traceparent import trace_id_of
from reliamq.topics import Topic
from reliamq.topics.tenant import id_of_tenant
from reliamq.ui.access import User
from reliamq.ui.background import describe_cause, with_timeout
from reliamq.ui.filters import failure_ref, non_sensitive_topics
from reliamq.ui.params import Params
from reliamq.ui.search import all_messages
from reliamq.ui.tenants import read_databases, select_tenants
from reliamq.ui.text import as_json

__all__ = ["MessageParams", "Whereabouts", "locate_message"]

logger = logging.getLogger("reliamq.ui")


class MessageParams(Params):
    id: str = Field(min_length=1, max_length=1000)
    tenant: str = Field(default="", max_length=100, description="The tenant, whose name `id` may then omit.")
    reveal: bool = Field(default=False, description="Show the body even if its topic is sensitive. This is logged.")


@dataclass(frozen=True, slots=True)
class Content:
    """A message as it was published. `body_base64` and `body_text` are null if the body is hidden.

    If the topic has a serializer, encryption or a claim check, `body_base64` is the stored body and `body_text` the
    decoded one, each up to 1 MiB. `body_note` says if the text is incomplete, invalid or not decoded.
    """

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
    body_note: str | None

    @classmethod
    async def of(cls, message: Message, topic: Topic[Any] | None, *, hide_body: bool) -> Content:
        shown = None if hide_body else await show_body(message, topic)
        stored = message.body[:MAX_SHOWN_BYTES] if has_codec(topic) else message.body

        return cls(
            topic=message.topic,
            type=message.type,
            key=key_text(message.key),
            source=message.source,
            time=message.time,
            content_type=message.content_type,
            trace_id=trace_id_of(message),
            headers=dict(message.headers),
            size=len(message.body),
            body_base64=None if hide_body else base64.b64encode(stored).decode(),
            body_text=None if shown is None else shown.text,
            body_note=None if shown is None else shown.note or None,
        )


@dataclass(frozen=True, slots=True)
class Sighting:
    """One occurrence of a message, as a dead letter or as an outbox row.

    Attributes:
        state: Dead-lettered, parked, pending ("waiting") or delayed ("later").
        at: When the message failed, was added, or is due, depending on the state.
        ref: Identifies the occurrence in the `only` parameter of a job.
    """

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
    """The result of a message lookup.

    Attributes:
        sightings: Its occurrences. There are none while the message is on the broker, or once it is processed.
        troubles: An error message for each source that could not be read.
        history: What happened to the message. Several topics or tenants may have a message with this id.
        notes: What the history lacks, and how to fix that.
    """

    id: str
    sightings: list[Sighting]
    troubles: list[str]
    history: list[MessageHistory]
    notes: list[str]


async def locate_message(app: Reliamq, params: MessageParams, user: User) -> Whereabouts:
    """Look up a message. Raise HTTPException if a reader asks to reveal a hidden body, or the tenant is unknown."""
    if params.reveal and not user.may_change:
        raise HTTPException(403, "Only an operator may see the bodies of a sensitive topic.")
    if params.tenant:
        await select_tenants(app, params.tenant)
    if params.reveal:
        logger.warning("%s has viewed the body of message %s", as_json(user.name), as_json(params.id))

    return await _Lookup(app, params).run()


class _Lookup:
    """Searches each source separately, so that an unavailable one does not hide the results of the others."""

    def __init__(self, app: Reliamq, params: MessageParams) -> None:
        self._app = app
        self._params = params
        self._visible_topics = non_sensitive_topics(app)
        self._broker_id = _broker_id(params.id, params.tenant)
        self._result = Whereabouts(params.id, sightings=[], troubles=[], history=[], notes=[])

    async def run(self) -> Whereabouts:
        await self._try("The dead-letter queue", with_timeout(self._search_dead_letters()))
        await self._try("The outbox", self._search_outboxes())
        await self._try("The history", with_timeout(self._search_history()))
        return self._result

    async def _try(self, source: str, search: Awaitable[None]) -> None:
        try:
            await search
        except Exception as error:  # shown on the page
            self._result.troubles.append(f"{source} cannot be read: {describe_cause(error)}")

    async def _search_dead_letters(self) -> None:
        matches = await DeadLetterQueue(self._app).find([self._broker_id])
        self._result.sightings.extend([await self._from_dead_letter(record) for record in matches.records])

    async def _search_outboxes(self) -> None:
        tenants = await select_tenants(self._app, self._params.tenant)
        by_tenant, troubles = await read_databases(self._app, tenants, self._search_outbox, "The outbox")
        self._result.sightings.extend(sighting for tenant in tenants for sighting in by_tenant.get(tenant, ()))
        self._result.troubles.extend(troubles)

    async def _search_outbox(self, engine: AsyncEngine, tenant: str | None) -> list[Sighting]:
        rows = await find_rows(engine, self._app.settings.tables, self._params.id)
        return [await self._from_row(row, tenant) for row in rows]

    async def _search_history(self) -> None:
        history = await self._app.history(self._params.id, tenant=self._params.tenant or None)
        self._result.notes.extend(history.notes)
        self._result.history.extend(
            message
            for message in all_messages(history.messages)
            if _broker_id(message.id, message.tenant) == _broker_id(self._params.id, message.tenant)
        )

    async def _from_dead_letter(self, record: DeadLetterRecord) -> Sighting:
        return Sighting(
            state="dead",
            at=record.died_at,
            ref=failure_ref(record.message, record.group, None),
            group=record.group,
            tenant=None,
            handler=record.handler,
            attempts=record.attempts,
            error=record.reason,
            traceback=record.traceback,
            message=await self._content(record.message),
        )

    async def _from_row(self, row: FoundRow, tenant: str | None) -> Sighting:
        return Sighting(
            state=row.state,
            at=row.at,
            ref=failure_ref(row.message, "", tenant),
            group="",
            tenant=tenant,
            handler="",
            attempts=row.attempts,
            error=row.error,
            traceback="",
            message=await self._content(row.message),
        )

    async def _content(self, message: Message) -> Content:
        hide_body = not self._params.reveal and message.topic not in self._visible_topics
        return await Content.of(message, self._app.topics.get(message.topic), hide_body=hide_body)


def _broker_id(message_id: str, tenant: str | None) -> str:
    return id_of_tenant(tenant, message_id) if tenant else message_id
