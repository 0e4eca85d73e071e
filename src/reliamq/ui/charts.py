"""Computes the lines and the axes of a time series chart. The template `charts.html` draws them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count, groupby
from typing import Any, Literal

from reliamq.runtime.text import TIME_UNITS

__all__ = ["Chart", "ChartLine", "build_chart"]

WIDTH = 600
HEIGHT = 100
MIN_SPAN = timedelta(minutes=1)
SECONDS_SHOWN_BELOW = timedelta(minutes=10)

Series = tuple[str, Sequence[Any], str]
"""A label, samples that each have the time `at`, and the name of the attribute to plot."""


@dataclass(frozen=True, slots=True)
class ChartLine:
    """A series as an SVG path."""

    label: str
    path: str


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart with three evenly spaced labels on each axis.

    Attributes:
        y_labels: From the top down to zero.
        x_labels: Times in UTC, from left to right.
    """

    lines: list[ChartLine]
    y_labels: list[str]
    x_labels: list[str]


def build_chart(series: Sequence[Series], unit: Literal["count", "rate", "seconds"]) -> Chart | None:
    """Return the chart, or None if no value is known. An unknown value leaves a gap."""
    points = [[(sample.at, getattr(sample, name)) for sample in samples] for _, samples, name in series]
    values = [value for line in points for _, value in line if value is not None]
    if not values:
        return None

    times = [at for line in points for at, _ in line]
    end = max(times)
    span = max(end - min(times), MIN_SPAN)
    start = end - span

    scale, suffix = _time_unit(max(values)) if unit == "seconds" else (1, "")
    step = _round_up(max(values) / scale / 2, smallest=0.1 if unit == "rate" else 1)
    time_format = "%H:%M:%S" if span < SECONDS_SHOWN_BELOW else "%H:%M"

    return Chart(
        lines=[
            ChartLine(label, _path(line, start, span, 2 * step * scale))
            for (label, _, _), line in zip(series, points, strict=True)
        ],
        y_labels=[_format_tick(2 * step) + suffix, _format_tick(step) + suffix, "0"],
        x_labels=[(start + span * part).astimezone(UTC).strftime(time_format) for part in (0, 0.5, 1)],
    )


def _time_unit(seconds: float) -> tuple[int, str]:
    return next(((length, f" {name}") for length, name in TIME_UNITS if seconds >= 2 * length), (1, " s"))


def _round_up(value: float, *, smallest: float) -> float:
    """Return the first round number that is at least `value`. Above 1, it is a whole number."""
    steps = (
        factor * 10.0**exponent
        for exponent in count(round(math.log10(smallest)))
        for factor in ((1, 1.5, 2, 2.5, 3, 4, 5, 7.5) if exponent > 0 else (1, 2, 3, 4, 5))
    )
    return next(step for step in steps if step >= value)


def _format_tick(value: float) -> str:
    for size, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{suffix}"
    return f"{value:g}"


def _path(points: Sequence[tuple[datetime, float | None]], start: datetime, span: timedelta, top: float) -> str:
    segments = []
    for is_known, run in groupby(points, key=lambda point: point[1] is not None):
        if is_known:
            corners = [
                f"{WIDTH * ((at - start) / span):.1f} {HEIGHT * (1 - (value or 0) / top):.1f}" for at, value in run
            ]
            segments.append(f"M{'L'.join(corners)}h0")  # h0 draws a single sample as a dot
    return "".join(segments)
