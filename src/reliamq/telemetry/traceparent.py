"""Parses the `traceparent` header of a message (W3C Trace Context)."""

from __future__ import annotations

import re

from reliamq.spi import Message

__all__ = ["TRACEPARENT", "TRACESTATE", "is_unsampled", "parse_traceparent", "trace_id_of"]

TRACEPARENT = "traceparent"
TRACESTATE = "tracestate"
_PATTERN = re.compile("(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-|$)")


def parse_traceparent(message: Message) -> tuple[str, ...] | None:
    """Return a message's trace id, span id and flags in hexadecimal, or None if it has no valid header."""
    found = _PATTERN.match(message.headers.get(TRACEPARENT, ""))
    return None if found is None else found.groups()


def is_unsampled(message: Message) -> bool:
    """Return whether a message's trace is marked as unsampled. For speed, only the flags are checked."""
    return message.headers.get(TRACEPARENT, "")[52:55] in ("-00", "-02")


def trace_id_of(message: Message) -> str | None:
    """Return the id of the trace in which a message was created, or None."""
    parts = parse_traceparent(message)
    return None if parts is None else parts[0]
