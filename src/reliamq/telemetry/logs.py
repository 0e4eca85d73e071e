"""Adds the context of the current message to log records, and prevents log injection through message content."""

from __future__ import annotations

import json
import logging
from contextvars import ContextVar
from copy import copy
from datetime import UTC, datetime

from reliamq.runtime.text import visible
from reliamq.spi import Delivery
from reliamq.telemetry import otel
from reliamq.telemetry.errors import format_traceback, is_sensitive
from reliamq.telemetry.traceparent import trace_id_of

__all__ = ["JsonFormatter", "MessageFilter", "TextFormatter", "enable_loggers", "handling"]

handling: ContextVar[Delivery | None] = ContextVar("reliamq.handling", default=None)
"""The delivery of the running attempt. Tasks that a handler starts inherit it, as do `to_thread` threads."""
FIELDS = ("message_id", "topic", "group", "attempt", "trace_id", "correlation_id", "causation_id")
_BUILT_IN = {*vars(logging.makeLogRecord({})), "message", "asctime"}
LOGGER_NAMES = (
    "reliamq",
    "reliamq.app",
    "reliamq.backends",
    "reliamq.checkpoints",
    "reliamq.claim_check",
    "reliamq.cli",
    "reliamq.consuming",
    "reliamq.database",
    "reliamq.deployment",
    "reliamq.django",
    "reliamq.history",
    "reliamq.idempotency",
    "reliamq.kafka",
    "reliamq.locks",
    "reliamq.logkit",
    "reliamq.maintenance",
    "reliamq.nats",
    "reliamq.outbox",
    "reliamq.pausing",
    "reliamq.postgresql",
    "reliamq.rabbitmq",
    "reliamq.recovery",
    "reliamq.redis",
    "reliamq.relay",
    "reliamq.run",
    "reliamq.sagas",
    "reliamq.schedules",
    "reliamq.status",
    "reliamq.sync",
    "reliamq.tenants",
    "reliamq.ui",
    "reliamq.web",
)
"""Each logger is listed, because the filters of a logger do not apply to the records of its children."""


def _sanitize_record(record: logging.LogRecord) -> bool:
    """Escape control characters in a record of reliamq, so that it is safe with any formatter."""
    try:
        text = record.getMessage()
    except Exception:  # the logging handler will hit the same error, and report it
        return True

    if not text.isprintable():
        record.msg = visible(text)
        record.args = ()

    record.exc_text = _exception_text(record)
    if is_sensitive.get():
        record.exc_info = None  # error trackers would read the text from the exception itself

    return True


def _exception_text(record: logging.LogRecord) -> str | None:
    _, error, frames = record.exc_info or (None, None, None)
    if error is None:
        return record.exc_text
    return format_traceback(error, frames).removesuffix("\n")


for _name in LOGGER_NAMES:
    logging.getLogger(_name).addFilter(_sanitize_record)


def enable_loggers() -> None:
    """Enable reliamq's loggers, which `dictConfig` disables by default because they exist before it is called."""
    for name in LOGGER_NAMES:
        logging.getLogger(name).disabled = False


class MessageFilter(logging.Filter):
    """Adds attributes to log records that describe the message being handled.

    They are `message_id`, `topic`, `group`, `attempt`, `trace_id`, `correlation_id` and `causation_id`.

    Attach the filter to a `logging.Handler`. It never drops a record. Outside a message handler the attributes are
    None, except that `trace_id` identifies the current trace, if any. Attributes set with `extra=` are not changed.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the attributes to a record, and return True."""
        for name, value in zip(FIELDS, _field_values(), strict=True):
            vars(record).setdefault(name, value)
        return True


def _field_values() -> tuple[object, ...]:
    delivery = handling.get()
    trace_id = None if otel.spans is None else otel.spans.trace_id()
    if delivery is None:
        return None, None, None, None, trace_id, None, None

    message = delivery.message
    trace_id = trace_id or trace_id_of(message)
    chain = (message.correlation_id, message.causation_id)
    return message.id, message.topic, delivery.group, delivery.attempt, trace_id, *chain


class TextFormatter(logging.Formatter):
    """Formats a record as time, level, logger and text, followed by the fields of `MessageFilter` in brackets.

    Line breaks and other control characters in the text of a record or of an exception are escaped.
    """

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    def format(self, record: logging.LogRecord) -> str:
        """Return the line of a record, followed by its traceback."""
        record = copy(record)  # other formatters share the traceback that a record caches
        record.exc_text = _exception_text(record)
        return super().format(record)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  # the name in the standard library
        """Return the line of a record, without its traceback."""
        values = {name: str(value) for name in FIELDS if (value := vars(record).get(name)) is not None}
        # An external producer may have put a line break into an id
        fields = " ".join(f"{name}={text if text.isprintable() else repr(text)}" for name, text in values.items())
        return visible(super().formatMessage(record), keep="\t") + (f" [{fields}]" if fields else "")


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON.

    The object has `time`, `level`, `logger`, `pid` and `message`, and any traceback as `exception`. It also has each
    attribute that `MessageFilter` or `extra=` has added, unless the value is None.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the line of a record."""
        line: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "pid": record.process,
            "message": record.getMessage(),
        }

        added = {name: value for name, value in vars(record).items() if name not in _BUILT_IN and name not in line}
        added["exception"] = _exception_text(record)
        added["stack"] = record.stack_info
        return json.dumps(line | {name: _for_json(value) for name, value in added.items() if value is not None})


def _for_json(value: object) -> object:
    """Return a JSON-safe form of a value, so that NaN or an unsupported key does not lose the log line."""
    try:
        return json.loads(json.dumps(value, default=str, allow_nan=False))
    except TypeError, ValueError:
        return str(value)
