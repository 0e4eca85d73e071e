"""Reads the header in which a message carries its trace (W3C Trace Context)."""

from __future__ import annotations

import re

from reliamq.spi import Message

__all__ = ["TRACEPARENT", "TRACESTATE", "is_unsampled", "parts_of", "trace_id_of"]

TRACEPARENT, TRACESTATE = "traceparent", "tracestate"
_FORM = re.compile("(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-|$)")


def parts_of(message: Message) -> tuple[str, ...] | None:
    """Return a message's trace id, span id and flags as hexadecimal digits; None if it has no valid header."""
    found = _FORM.match(message.headers.get(TRACEPARENT, ""))
    return None if found is None else found.groups()


def is_unsampled(message: Message) -> bool:
    """Return whether a message says that its trace is not sampled.  This looks only at the flags, to be quick."""
    return message.headers.get(TRACEPARENT, "")[52:55] in ("-00", "-02")


def trace_id_of(message: Message) -> str | None:
    """Return the id of the trace in which a message was made, or None."""
    parts = parts_of(message)
    return None if parts is None else parts[0]
