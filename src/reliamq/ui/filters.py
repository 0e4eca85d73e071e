"""Says which failed messages a user means."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from pydantic import BaseModel, ConfigDict, Field

from reliamq.spi import Message
from reliamq.ui.failed_messages import FailedMessage, Place
from reliamq.ui.text import key_text, reference

__all__ = ["Failure", "Filter", "Question", "has_text", "ref_of"]

LONGEST_ERROR, LONGEST_REASON = 100, 300


class Question(BaseModel):
    """The parameters of a request.  An unknown one is refused, because a misspelt filter would match everything."""

    model_config = ConfigDict(extra="forbid", frozen=True)


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed message, without its body.

    ref: names it in `only`.  kind: names all failures with its topic, group, handler and error.
    error: the class of the exception.  reason: the beginning of its text.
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
        record, message, tenant = failed.record, failed.record.message, failed.tenant
        topic, group, handler, error = message.topic, record.group, record.handler, _error_in(record.reason)
        ref, kind = ref_of(message, group, tenant), reference(topic, group, handler, error)
        names = message.id, key_text(message.key), topic, group, tenant, handler
        return cls(ref, kind, *names, error, record.reason[:LONGEST_REASON], record.attempts, record.died_at)


def ref_of(message: Message, group: str, tenant: str | None) -> str:
    """Return the name by which an order selects a failure.  group: empty for a row of the outbox."""
    return reference(message.topic, group, tenant, message.id)


def _error_in(reason: str) -> str:
    """Return what failures of one kind have in common: the class, or a sentence without its numbers."""
    first = reason[:LONGEST_ERROR].partition(":")[0]
    return re.sub(r"\d+", "N", first) if " " in first else first


class Filter(Question):
    """Chooses failed messages.  Each field that is not empty must match."""

    place: Place = Field(default="dead-letters", description="Dead letters on the broker, or parked outbox rows.")
    topic: str = ""
    group: str = ""
    kind: str = Field(default="", description="The kind of a group of failures.")
    q: str = Field(default="", max_length=500, description="Text in id, key, error, traceback or body, in any case.")

    def admits(self, failure: Failure) -> bool:
        """Return whether a failure matches, apart from the text, which needs the whole message."""
        return (
            self.kind in ("", failure.kind) and self.topic in ("", failure.topic) and self.group in ("", failure.group)
        )


def has_text(failed: FailedMessage, text: str, plain: Collection[str]) -> bool:
    """Return whether a message has a text.  plain: the topics whose bodies may be searched."""
    if not (wanted := text.strip().casefold()):
        return True
    record, message = failed.record, failed.record.message
    body = message.body if message.topic in plain else b""
    places = message.id, key_text(message.key) or "", record.reason, record.traceback, body.decode(errors="replace")
    return any(wanted in place.casefold() for place in places)
