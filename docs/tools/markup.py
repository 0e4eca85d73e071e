"""Formats docstrings, default values and tables as Markdown."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Sequence
from datetime import timedelta

from griffe import Docstring, DocstringSectionAttributes, DocstringSectionParameters

PROMISE = re.compile(r"(?<!Amazon )\b[PSCOIG]\d{1,2}\b")
"""The number of a promise, such as C4."""
UNITS = (
    ("days", "d", timedelta(days=1)),
    ("hours", "h", timedelta(hours=1)),
    ("minutes", "m", timedelta(minutes=1)),
    ("seconds", "s", timedelta(seconds=1)),
    ("milliseconds", "ms", timedelta(milliseconds=1)),
)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table. Cells may contain line breaks and vertical bars."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def descriptions(documented: object) -> dict[str, str]:
    """Return the entries under `Args:` and `Attributes:` in the docstrings of a function, or a class and its bases."""
    entries: dict[str, str] = {}
    for owner in reversed(inspect.getmro(documented)) if inspect.isclass(documented) else [documented]:
        for section in Docstring(owner.__doc__ or "").parse("google", warnings=False):
            if isinstance(section, DocstringSectionAttributes | DocstringSectionParameters):
                entries |= {entry.name.lstrip("*"): entry.description for entry in section.value}
    return entries


def as_python(value: object) -> str:
    """Return a default value as a programmer would write it."""
    if isinstance(value, timedelta):
        count, unit, _ = _in_largest_unit(value)
        return f"timedelta({unit}={count})" if value else "timedelta(0)"
    if isinstance(value, str):
        return f'"{value}"'
    return repr(value)


def as_duration_setting(value: timedelta) -> str:
    """Return a duration as it is written in a setting, such as `30s`."""
    count, _, suffix = _in_largest_unit(value)
    return f"{count}{suffix}" if value else "0s"


def _in_largest_unit(duration: timedelta) -> tuple[int, str, str]:
    return next((duration // length, unit, suffix) for unit, suffix, length in UNITS if not duration % length)
