"""Decodes users' text files, formats counts and durations, and makes untrusted text safe to display or log."""

from __future__ import annotations

import codecs
from collections.abc import Iterable

from reliamq.spi._durations import describe_duration

__all__ = [
    "TIME_UNITS",
    "abbreviate",
    "decode_file",
    "describe_duration",
    "format_count",
    "format_duration",
    "key_text",
    "visible",
]

TIME_UNITS = ((86_400, "d"), (3600, "h"), (60, "min"))
MAX_NAMES = 3


def decode_file(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or UTF-16 as Windows PowerShell writes it. Drop a byte order mark, and end each line with LF."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8-sig", errors).replace("\r\n", "\n").replace("\r", "\n")


def visible(text: str, keep: str = "") -> str:
    """Escape non-printable characters, such as a newline or a right-to-left mark, except those in `keep`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)


def key_text(key: bytes | None) -> str | None:
    """Return a message's key for display. Bytes that are not UTF-8 are escaped."""
    return None if key is None else key.decode(errors="backslashreplace")


def format_count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def abbreviate(names: Iterable[str]) -> str:
    """List the first distinct names, and count the others."""
    distinct = list(dict.fromkeys(names))
    rest = f" and {len(distinct) - MAX_NAMES:,} more" if len(distinct) > MAX_NAMES else ""
    return ", ".join(distinct[:MAX_NAMES]) + rest


def format_duration(seconds: float) -> str:
    """Use the largest unit that fits at least twice."""
    for length, unit in TIME_UNITS:
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{int(seconds)} s"
