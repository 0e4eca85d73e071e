"""The chart of the main job, as SVG: a bar for each contestant's throughput, and one for its latency."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from html import escape
from typing import NamedTuple

from benchmarks.figures import OURS, Figures, rounded
from benchmarks.job.contestants import GROUPS, Contestant
from benchmarks.job.workload import FIXED_RATE, LATENCIES, THROUGHPUT

WIDTH = 900
TOP = 34
ROW_HEIGHT = 24
BAR_HEIGHT = 17
NAMES_WIDTH = 220
CAPTION = "Throughput: the mean of the rounds, with a line over their range. Latency: p50, with a line to p99."
ROWS: tuple[str | Contestant, ...] = tuple(row for group in GROUPS for row in (group.title, *group.contestants))


class Bar(NamedTuple):
    """A bar of length `value`, with a line from `low` to `high`."""

    value: float
    low: float
    high: float
    text: str


def svg(figures: Figures) -> str:
    height = TOP + ROW_HEIGHT * len(ROWS) + 40
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"',
        ' font-family="sans-serif" font-size="13" fill="#222222">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        *_names(),
        _heading(NAMES_WIDTH, TOP - 14, "Orders per second (higher is better)"),
        *_bars(figures, _throughput, left=NAMES_WIDTH, width=270),
        _heading(550, TOP - 14, f"Latency at {FIXED_RATE} orders/s, ms (lower is better)"),
        *_bars(figures, _latency, left=550, width=250),
        _text(WIDTH / 2, height - 16, CAPTION, "middle"),
        "</svg>",
    ]
    return "\n".join(elements) + "\n"


def _throughput(figures: Figures, contestant: Contestant) -> Bar | None:
    if not (values := figures.get(contestant.label(THROUGHPUT))):
        return None
    mean = statistics.geometric_mean(values)
    return Bar(mean, min(values), max(values), rounded(mean))


def _latency(figures: Figures, contestant: Contestant) -> Bar | None:
    p50, p99 = (figures.percentile(contestant.label(LATENCIES), percent) for percent in (50, 99))
    return Bar(p50, p50, p99, f"{rounded(p50)} / {rounded(p99)}") if p50 and p99 else None


def _names() -> Iterator[str]:
    for number, row in enumerate(ROWS):
        if isinstance(row, str):
            yield _heading(10, _middle(number), row)
        else:
            yield _text(22, _middle(number), row.title.replace("`", ""))


def _bars(
    figures: Figures, bar_of: Callable[[Figures, Contestant], Bar | None], *, left: int, width: int
) -> Iterator[str]:
    bars = [(number, row, bar_of(figures, row)) for number, row in enumerate(ROWS) if isinstance(row, Contestant)]
    scale = width / max((bar.high for _, _, bar in bars if bar), default=1)

    for number, contestant, bar in bars:
        y = _middle(number)
        if bar is None:
            yield _text(left, y, "–")
            continue

        color = "#3d9bd5" if contestant.title.startswith(OURS) else "#e69f00"
        size = f'width="{scale * bar.value:.1f}" height="{BAR_HEIGHT}"'
        end = left + scale * bar.high
        yield f'<rect x="{left}" y="{y - BAR_HEIGHT / 2:.1f}" {size} fill="{color}"/>'
        yield f'<path d="M{left + scale * bar.low:.1f} {y:.0f}H{end:.1f}" stroke="#222222"/>'
        yield _text(end + 6, y, bar.text)


def _middle(row: int) -> float:
    return TOP + ROW_HEIGHT * (row + 0.5)


def _heading(x: float, middle: float, text: str) -> str:
    return f'<g font-weight="bold">{_text(x, middle, text)}</g>'


def _text(x: float, middle: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{middle + 4:.0f}" text-anchor="{anchor}">{escape(text)}</text>'
