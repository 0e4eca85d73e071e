"""Formats the tables of `reliamq status`."""

from __future__ import annotations

from collections.abc import Iterator

__all__ = ["format_age", "format_table"]


def format_table(rows: list[tuple[str, ...]], *, name_columns: int) -> Iterator[str]:
    """Yield the lines of a table. The first columns hold names and are left-aligned; the others hold numbers."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = enumerate(zip(row, widths, strict=True))
        yield "  ".join(
            text.ljust(width) if index < name_columns else text.rjust(width) for index, (text, width) in cells
        )


def format_age(seconds: float) -> str:
    """Format a duration as in the settings, using the largest unit that fits at least twice: `90s`, but `2m`."""
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f}{unit}"
    return f"{seconds:.1f}s" if seconds < 10 else f"{seconds:.0f}s"
