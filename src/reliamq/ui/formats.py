"""Formats numbers, durations and times for the pages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from markupsafe import Markup

__all__ = [
    "TIME_UNITS",
    "abbreviate",
    "exact_time",
    "format_count",
    "format_duration",
    "format_latency",
    "format_number",
    "format_rate",
    "sum_if_known",
    "time_ago",
]

TIME_UNITS = ((86_400, "d"), (3600, "h"), (60, "min"))
MAX_NAMES = 3


def format_number(number: int | None) -> str:
    return "?" if number is None else f"{number:,}"


def format_count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def abbreviate(names: Iterable[str]) -> str:
    """List the first distinct names, and count the others."""
    distinct = list(dict.fromkeys(names))
    rest = f" and {len(distinct) - MAX_NAMES:,} more" if len(distinct) > MAX_NAMES else ""
    return ", ".join(distinct[:MAX_NAMES]) + rest


def sum_if_known(numbers: Sequence[int | None]) -> int | None:
    return None if None in numbers else sum(filter(None, numbers))


def format_rate(per_second: float | None) -> str:
    if per_second is None:
        return "?"
    return f"{per_second:,.0f}/s" if per_second >= 10 else f"{per_second:.2g}/s"


def format_duration(seconds: float) -> str:
    """Use the largest unit that fits at least twice."""
    for length, unit in TIME_UNITS:
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{int(seconds)} s"


def format_latency(seconds: float | None) -> str:
    """Like `format_duration`, but more precise for short times."""
    if seconds is None:
        return "?"
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 10 else format_duration(seconds)


def time_ago(timestamp: datetime) -> Markup:
    seconds = (datetime.now(UTC) - timestamp).total_seconds()
    relative = f"in {format_duration(-seconds)}" if seconds < -1 else f"{format_duration(max(0, seconds))} ago"
    return Markup('<time datetime="{}" title="{}">{}</time>').format(timestamp.isoformat(), _utc(timestamp), relative)


def exact_time(timestamp: datetime) -> Markup:
    return Markup('<time datetime="{}">{}</time>').format(timestamp.isoformat(), _utc(timestamp))


def _utc(timestamp: datetime) -> str:
    return f"{timestamp.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
