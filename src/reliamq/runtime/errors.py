"""Formats an exception for a log line or a terminal."""

from __future__ import annotations

from reliamq.runtime.masking import masked
from reliamq.spi.errors import ReliamqError

__all__ = ["summarize_error"]


def summarize_error(error: BaseException) -> str:
    """Return the first line of an error's message, with the secrets of URLs masked."""
    first_line = str(error).partition("\n")[0]
    summary = " ".join(masked(word) for word in first_line.split(" "))

    if isinstance(error, ReliamqError):
        return summary
    return f"{type(error).__name__}: {summary or 'no answer in time'}"
