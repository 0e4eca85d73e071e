"""Summaries of failed messages, and the filters that select them."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from pydantic import Field

from reliamq.app import Reliamq
from reliamq.parts.identity import qualified_id
from reliamq.runtime.text import key_text
from reliamq.spi import Message
from reliamq.ui.failed_messages import FailedMessage, Place
from reliamq.ui.params import Params
from reliamq.ui.text import short_hash

__all__ = ["Failure", "Filter", "contains_text", "failure_ref", "non_sensitive_topics"]

MAX_ERROR_LENGTH = 100
MAX_REASON_LENGTH = 300


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed message, without its body.

    Attributes:
        ref: Identifies this failure in the `only` parameter.
        kind: Identifies all failures with the same topic, group, handler and error.
        error: The exception class.
        reason: The beginning of the error message.
    """

    ref: str
    kind: str
    id: str
    key: str | None
    topic: str
    group: str
    tenant: str | None
    handler: str
    error: str
    reason: str
    attempts: int
    failed_at: datetime

    @classmethod
    def of(cls, failed: FailedMessage) -> Failure:
        record = failed.record
        message = record.message
        error = _error_signature(record.reason)
        return cls(
            ref=failure_ref(message, record.group, failed.tenant),
            kind=short_hash(message.topic, record.group, record.handler, error),
            id=message.id,
            key=key_text(message.key),
            topic=message.topic,
            group=record.group,
            tenant=failed.tenant,
            handler=record.handler,
            error=error,
            reason=record.reason[:MAX_REASON_LENGTH],
            attempts=record.attempts,
            failed_at=record.died_at,
        )


def failure_ref(message: Message, group: str, tenant: str | None) -> str:
    """Return the `Failure.ref` of a message. The group is empty for an outbox row."""
    # In the outbox an id is unique, and a large body may not be loaded
    return short_hash(message.topic, group, tenant, qualified_id(message) if group else message.id)


def _error_signature(reason: str) -> str:
    """Return the text by which failures are grouped: the exception class, or a sentence with its numbers masked."""
    prefix = reason[:MAX_ERROR_LENGTH].partition(":")[0]
    return re.sub(r"\d+", "N", prefix) if " " in prefix else prefix


class Filter(Params):
    """Selects failed messages. Every non-empty field must match."""

    place: Place = Field(default="dead-letters", description="The dead-letter queue, or the parked outbox rows.")
    topic: str = ""
    group: str = ""
    kind: str = Field(default="", description="The kind of a group of failures.")
    q: str = Field(
        default="", max_length=500, description="Case-insensitive text in id, key, error, traceback or body."
    )

    def matches(self, failure: Failure) -> bool:
        """Check all fields except `q`, which needs the whole message."""
        return (
            self.kind in ("", failure.kind) and self.topic in ("", failure.topic) and self.group in ("", failure.group)
        )


def contains_text(failed: FailedMessage, text: str, searchable_topics: Collection[str]) -> bool:
    """Return whether a failed message contains `text`. Its body is searched only in `searchable_topics`."""
    needle = text.strip().casefold()
    if not needle:
        return True

    record = failed.record
    message = record.message
    body = message.body if message.topic in searchable_topics else b""
    fields = (message.id, key_text(message.key) or "", record.reason, record.traceback, body.decode(errors="replace"))
    return any(needle in field.casefold() for field in fields)


def non_sensitive_topics(app: Reliamq) -> set[str]:
    """Return the topics whose bodies every user may see. Topics of other applications may be sensitive."""
    return {name for name, topic in app.topics.items() if not topic.sensitive}
