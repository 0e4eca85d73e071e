"""Formats an exception for a log line or a terminal."""

from __future__ import annotations

import re

from reliamq.runtime.masking import masked
from reliamq.spi.errors import ReliamqError

__all__ = ["summarize_database_error", "summarize_error"]

_ADDRESS_AND_COLON = re.compile(r"[\w+-]+://[\w.-]+:\d{1,5}:")
"""How a broker's error begins. The colon after the port would make that look like a password."""


def summarize_error(error: BaseException) -> str:
    """Return the first line of an error's message, with the secrets of URLs masked."""
    first_line = str(error).partition("\n")[0]
    summary = " ".join(word if _ADDRESS_AND_COLON.fullmatch(word) else masked(word) for word in first_line.split(" "))

    if isinstance(error, ReliamqError):
        return summary
    return f"{type(error).__name__}: {summary or 'no answer in time'}"


def summarize_database_error(error: BaseException) -> str:
    """Like `summarize_error`, but for the driver's own error if SQLAlchemy has wrapped it."""
    return summarize_error(getattr(error, "orig", None) or error)
