"""The plot of the page: messages a second on each broker, on a logarithmic axis, as SVG."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping

from benchmarks.figures import OURS, Figures

WIDTH, LEFT, PANEL, GAP, TOP, ROW = 850, 96, 330, 56, 62, 44
CAPTION = "messages per second, on a logarithmic axis: the median, and a line from minimum to maximum"
MARKS = {
    OURS: ("reliamq", "#0072b2", "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0 -10 0"),
    "bare": ("bare client", "#555555", "M-4 -4h8v8h-8z"),
    "FastStream": ("FastStream, safest setting", "#d55e00", "M-5 4h10l-5 -9z"),
}
"""For each contestant its name in the legend, its colour and its shape."""


def svg(brokers: Mapping[str, Figures]) -> str:
    """Return the plot of these brokers' figures, which are given by their titles."""
    height = TOP + ROW * len(brokers) + 48
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"',
        ' font-family="sans-serif" font-size="12" fill="#222222">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        *(_legend(LEFT + 110 * place, contestant) for place, contestant in enumerate(MARKS)),
        *(_text(LEFT - 10, TOP + ROW * (row + 0.5) + 4, title, "end") for row, title in enumerate(brokers)),
        *_panel("publish", LEFT, brokers),
        *_panel("consume", LEFT + PANEL + GAP, brokers),
        _text(LEFT + PANEL + GAP / 2, height - 8, CAPTION),
    ]
    return "\n".join([*parts, "</svg>", ""])


def _panel(work: str, left: float, brokers: Mapping[str, Figures]) -> Iterator[str]:
    bottom = TOP + ROW * len(brokers)
    yield f'<g font-weight="bold" font-size="14">{_text(left + PANEL / 2, TOP - 10, work)}</g>'
    for row in range(0, len(brokers), 2):
        yield f'<rect x="{left}" y="{TOP + ROW * row}" width="{PANEL}" height="{ROW}" fill="#f3f3f3"/>'
    powers = _powers([rate for one in brokers.values() for name in MARKS for rate in one.get(f"{work}: {name}", [])])
    for power in powers:
        x = left + _offset(10**power, powers)
        yield f'<path d="M{x:.0f} {TOP}V{bottom}" stroke="#d0d0d0"/>{_text(x, bottom + 16, f"{10**power:,}")}'
    for row, figures in enumerate(brokers.values()):
        for place, contestant in enumerate(MARKS, 1):
            if xs := [left + _offset(rate, powers) for rate in figures.get(f"{work}: {contestant}", [])]:
                yield _range(contestant, xs, TOP + ROW * (row + place / 4))


def _powers(rates: list[float]) -> range:
    """Return the powers of ten on an axis that has room for all these rates."""
    return range(int(math.log10(min(rates, default=1))), int(math.log10(max(rates, default=1))) + 2)


def _offset(rate: float, powers: range) -> float:
    return PANEL * (math.log10(rate) - powers[0]) / (powers[-1] - powers[0])


def _range(contestant: str, xs: list[float], y: float) -> str:
    line = f'<path d="M{min(xs):.1f} {y:.0f}H{max(xs):.1f}" stroke="{MARKS[contestant][1]}" stroke-width="2"/>'
    return line + _mark(contestant, statistics.median(xs), y)


def _mark(contestant: str, x: float, y: float) -> str:
    _, colour, shape = MARKS[contestant]
    return f'<path transform="translate({x:.1f} {y:.0f})" d="{shape}" fill="{colour}"/>'


def _legend(x: float, contestant: str) -> str:
    return _mark(contestant, x + 5, 16) + _text(x + 16, 20, MARKS[contestant][0], "start")


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{text}</text>'
