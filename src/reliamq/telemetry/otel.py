"""Finds out whether the application has set up an OpenTelemetry SDK, without loading OpenTelemetry if it has not."""

from __future__ import annotations

import logging
import sys
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import TYPE_CHECKING

from reliamq.spi import Message

if TYPE_CHECKING:
    from reliamq.telemetry.spans import Spans

__all__ = ["find_metrics", "find_spans", "quiet", "spans", "with_trace"]

logger = logging.getLogger("reliamq")
OLDEST = (1, 30)
OUTBOX = "reliamq"
"""The span of adding a message to the outbox names this messaging system, because only the relay knows the broker."""
spans: Spans | None = None
"""Holds the result of `find_spans`, for code that runs for each message and cannot afford the call."""


def find_spans() -> Spans | None:
    """Return the object that makes spans, or None if no SDK for traces is set up."""
    global spans
    if spans is None and _is_set_up("opentelemetry.trace", "get_tracer_provider"):
        from reliamq.telemetry.spans import Spans

        spans = Spans()
    return spans


def quiet() -> AbstractContextManager[None]:
    """Return a context manager in which instrumented clients make no spans, because an idle relay polls all day."""
    found = find_spans()
    return nullcontext() if found is None else found.quiet()


def with_trace(message: Message, most_bytes: int) -> Message:
    """Return a new outbox message with the current trace added, if the message then still fits in `most_bytes`."""
    found = find_spans()
    if found is not None and (span := found.begin("create", message, OUTBOX, most_bytes)) is not None:
        span.end()
    return message


def find_metrics() -> bool:
    """Return whether an SDK for metrics is set up.  If so, the SDK gets the numbers of this process from now on."""
    if not _is_set_up("opentelemetry.metrics", "get_meter_provider"):
        return False
    from reliamq.telemetry.instruments import connect_once

    connect_once()
    return True


def _is_set_up(module: str, getter: str) -> bool:
    """Return whether this module of OpenTelemetry's API is loaded, is new enough, and has the provider of an SDK."""
    get_provider = getattr(sys.modules.get(module), getter, None)
    return get_provider is not None and not type(get_provider()).__module__.startswith(module) and _is_new_enough()


@cache
def _is_new_enough() -> bool:
    from opentelemetry.version import __version__

    if tuple(map(int, __version__.split(".")[:2])) >= OLDEST:
        return True
    logger.warning("no traces and metrics of reliamq: opentelemetry-api is %s, and must be %d.%d", __version__, *OLDEST)
    return False
