"""Reads lengths of time as people write them: `30s`, `5m`, `2h`, `1d`, `500ms`, or seconds as a number."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Annotated

from pydantic import BeforeValidator

__all__ = ["FORMS", "Duration"]

FORMS = "a length of time, such as 500ms, 30s, 5m, 2h, 1d, PT30S, or seconds as a number"
_WRITTEN = re.compile(r"(?P<number>\d+(?:\.\d+)?)\s*(?P<unit>ms|s|m|h|d|)", re.IGNORECASE)
_UNITS = {"ms": "milliseconds", "s": "seconds", "": "seconds", "m": "minutes", "h": "hours", "d": "days"}


def _read(value: object) -> object:
    """Read a duration such as `5m`; return any other value unchanged, for pydantic to read."""
    if isinstance(value, bool):
        raise ValueError(f"must be {FORMS}")
    if isinstance(value, str) and value.count(":") == 1:
        raise ValueError("is ambiguous; write hours:minutes:seconds, such as 00:30:00, or use a unit, such as 30m")

    written = _WRITTEN.fullmatch(value.strip()) if isinstance(value, str) else None
    if written is None:
        return value
    if written["unit"] == "M":
        raise ValueError(f"is ambiguous; write {written['number']}m for minutes, or give months in days, such as 180d")

    try:
        return timedelta(**{_UNITS[written["unit"].lower()]: float(written["number"])})
    except OverflowError:
        return value


Duration = Annotated[timedelta, BeforeValidator(_read)]
