"""Prepares the broker's rejections for the outbox table and the log, and reports parked rows."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from reliamq.spi import OutboxRow, Rejection
from reliamq.spi.errors import publish_error
from reliamq.spi.values import value
from reliamq.telemetry.error_reports import as_raised, report_error
from reliamq.telemetry.redaction import Redactor
from reliamq.telemetry.stripped_errors import strip_error

__all__ = ["OutboxLabel", "error_privacy", "loggable_detail", "redact_rejection", "report_parked"]

logger = logging.getLogger("reliamq.outbox")
PARKED = "%smessage %s (%s), topic %s: outbox row %d parked after attempt %d: %s"


@dataclass(frozen=True, slots=True)
class _Privacy:
    redact: Redactor = field(default_factory=Redactor)
    sensitive_topics: Collection[str] = ()


_privacy: ContextVar[_Privacy] = ContextVar("reliamq.outbox_privacy", default=_Privacy())  # noqa: B039  # immutable


@contextmanager
def error_privacy(redact: Redactor, sensitive_topics: Collection[str]) -> Iterator[None]:
    """Make the relays that run in the block redact stored errors, and log no error text for sensitive topics."""
    token = _privacy.set(_Privacy(redact, sensitive_topics))
    try:
        yield
    finally:
        _privacy.reset(token)


@dataclass(frozen=True, slots=True)
class OutboxLabel:
    """Identifies an outbox in reports: by the start of the log line, and by the field `tenant`."""

    prefix: str = ""
    tenant: str | None = None


@value
class _RedactedRejection(Rejection):
    """A rejection whose `detail` may be stored. Only the store knows whether it parks the row, and then reports it."""

    original_detail: str = field(default="", repr=False)
    label: OutboxLabel = field(default_factory=OutboxLabel)


def redact_rejection(rejection: Rejection, label: OutboxLabel) -> Rejection:
    """Return the rejection to pass to the store of the outbox with this label."""
    detail = _privacy.get().redact(rejection.detail)
    return _RedactedRejection(rejection.message_id, rejection.reason, detail, rejection.cause, rejection.detail, label)


def loggable_detail(row: OutboxRow, rejection: Rejection) -> str:
    """Return the broker's original explanation, or only the kind of rejection if the topic is sensitive."""
    if _is_sensitive(row):
        return str(rejection.reason)
    return rejection.original_detail if isinstance(rejection, _RedactedRejection) else rejection.detail


def report_parked(row: OutboxRow, rejection: Rejection) -> None:
    """Report that a row has been parked. Call this after the commit."""
    message = row.message
    attempt = row.attempts + 1
    detail = loggable_detail(row, rejection)
    label = rejection.label if isinstance(rejection, _RedactedRejection) else OutboxLabel()

    error = publish_error(message.topic, Rejection(message.id, rejection.reason, detail))
    if (cause := rejection.cause) is not None:
        # Copied on every topic, because the client library's frames hold the whole batch, which may mix topics
        error.__cause__ = strip_error(cause, cause.__traceback__, keep_text=not _is_sensitive(row))

    arguments = (label.prefix, message.id, message.type, message.topic, row.position, attempt, detail)
    fields = {"topic": message.topic, "message_id": message.id, "attempt": attempt, "tenant": label.tenant}
    report_error(logger, PARKED, *arguments, exc_info=as_raised(error), fields=fields)


def _is_sensitive(row: OutboxRow) -> bool:
    return row.message.topic in _privacy.get().sensitive_topics
