"""Parses and formats the times in the arguments and the output of commands."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from pydantic import TypeAdapter

from reliamq.cli.output.terminal import fail
from reliamq.settings.durations import Duration

__all__ = ["SINCE_FORMATS", "TIME_FORMATS", "format_precise_time", "format_time", "parse_since", "parse_time"]

TIME_FORMATS = "a duration before now, such as 2h, or a timestamp, such as 2026-11-25T10:00:00Z"
SINCE_FORMATS = f"{TIME_FORMATS}, or 'all' for all kept rows"


def parse_since(text: str) -> datetime | timedelta:
    """Parse the start of a range of sent rows. `all` is the Unix epoch."""
    return datetime.fromtimestamp(0, UTC) if text == "all" else parse_time("--since", text)


def parse_time(option: str, text: str) -> datetime | timedelta:
    """Parse a timestamp with a time zone, or a duration before now. Exit with code 2 if the text is neither."""
    parsed: datetime | timedelta | None = None
    with suppress(ValueError):
        parsed = datetime.fromisoformat(text)
    with suppress(ValueError):
        if parsed is None and ":" not in text:  # 10:00 would be parsed as ten hours
            parsed = TypeAdapter[timedelta](Duration).validate_python(text)

    if parsed is None:
        fail(f"{option} {text}: must be {TIME_FORMATS}")
    if isinstance(parsed, datetime) and parsed.tzinfo is None:
        fail(f"{option} {text}: a timestamp needs a time zone, such as 2026-11-25T10:00:00Z")
    if isinstance(parsed, timedelta) and parsed <= timedelta(0):
        fail(f"{option} {text}: must be in the past")
    return parsed


def format_time(timestamp: datetime) -> str:
    """Return a timestamp in ISO 8601, to the second."""
    return timestamp.isoformat(timespec="seconds")


def format_precise_time(timestamp: datetime) -> str:
    """Return a timestamp in ISO 8601 and UTC, to the millisecond."""
    return timestamp.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
