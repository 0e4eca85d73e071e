"""Parses and formats durations such as `500ms`, `30s`, `5m`, `2h` and `1d`. A plain number means seconds."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Annotated

from pydantic import BeforeValidator

__all__ = ["DAY", "FORMS", "TEN_YEARS", "Duration", "as_setting", "round_up"]

DAY = timedelta(days=1)
TEN_YEARS = timedelta(days=3650)

FORMS = "a duration, such as 500ms, 30s, 5m, 2h, 1d, PT30S, or a number of seconds"
_DURATION = re.compile(r"(?P<number>\d+(?:\.\d+)?)\s*(?P<unit>ms|s|m|h|d|)", re.IGNORECASE)
_UNITS = {"ms": "milliseconds", "s": "seconds", "": "seconds", "m": "minutes", "h": "hours", "d": "days"}


def _parse(value: object) -> object:
    """Parse a duration such as `5m`. Any other value is returned unchanged, for pydantic to validate."""
    if isinstance(value, bool):
        raise ValueError(f"must be {FORMS}")
    if isinstance(value, str) and value.count(":") == 1:
        raise ValueError("is ambiguous; write hours:minutes:seconds, such as 00:30:00, or use a unit, such as 30m")

    match = _DURATION.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None:
        return value
    if match["unit"] == "M":
        raise ValueError(f"is ambiguous; write {match['number']}m for minutes, or give months in days, such as 180d")

    try:
        return timedelta(**{_UNITS[match["unit"].lower()]: float(match["number"])})
    except OverflowError:
        return value


Duration = Annotated[timedelta, BeforeValidator(_parse)]


def round_up(duration: timedelta, unit: timedelta) -> timedelta:
    """Round a duration up to a multiple of `unit`."""
    return duration + -duration % unit


def as_setting(duration: timedelta) -> str:
    """Return a value to paste into the settings, such as `"15d"`. It is rounded up in its largest unit."""
    units = {symbol: timedelta(**{_UNITS[symbol]: 1}) for symbol in "dhms"}
    symbol = next((symbol for symbol, unit in units.items() if duration >= unit), "s")
    return f'"{round_up(duration, units[symbol]) // units[symbol]}{symbol}"'
