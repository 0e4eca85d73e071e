"""Formats numbers, durations and times for the pages."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from markupsafe import Markup

from reliamq.runtime.text import format_duration

__all__ = [
    "exact_time",
    "format_latency",
    "format_number",
    "format_rate",
    "sum_if_known",
    "time_ago",
]


def format_number(number: int | None) -> str:
    return "?" if number is None else f"{number:,}"


def sum_if_known(numbers: Sequence[int | None]) -> int | None:
    return None if None in numbers else sum(filter(None, numbers))


def format_rate(per_second: float | None) -> str:
    if per_second is None:
        return "?"
    return f"{per_second:,.0f}/s" if per_second >= 10 else f"{per_second:.2g}/s"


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
