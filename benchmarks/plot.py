"""The chart of the main job, as SVG: a bar for each contestant's throughput, and one for its latency."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from html import escape

from benchmarks.figures import OURS, Figures
from benchmarks.job.contestants import BY_HAND, BY_HAND_BATCHES, RELEASE, Contestant
from benchmarks.job.workload import LATENCY, THROUGHPUT
from benchmarks.markdown import median

WIDTH = 900
TOP = 40
ROW_HEIGHT = 28
BAR_HEIGHT = 18
NAMES_WIDTH = 290
CAPTION = "Bars and numbers show the median of the rounds, and lines the minimum and the maximum."


def svg(contestants: Sequence[Contestant], figures: Figures) -> str:
    """Return the chart of these contestants, in the given order."""
    height = TOP + ROW_HEIGHT * len(contestants) + 36
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"',
        ' font-family="sans-serif" font-size="13" fill="#222222">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        *(_text(NAMES_WIDTH - 10, _middle(row), contestant.name, "end") for row, contestant in enumerate(contestants)),
        _heading(NAMES_WIDTH, "Orders per second (higher is better)"),
        *_bars(contestants, figures, THROUGHPUT, left=NAMES_WIDTH, width=290),
        _heading(645, "Idle latency, ms (lower is better)"),
        *_bars(contestants, figures, LATENCY, left=645, width=200),
        _text(WIDTH / 2, height - 16, CAPTION, "middle"),
        "</svg>",
    ]
    return "\n".join(elements) + "\n"


def _bars(contestants: Sequence[Contestant], figures: Figures, metric: str, *, left: int, width: int) -> Iterator[str]:
    series = [figures.get(f"{metric}: {contestant.name}", []) for contestant in contestants]
    scale = width / max((value for values in series for value in values), default=1)

    for row, (contestant, values) in enumerate(zip(contestants, series, strict=True)):
        y = _middle(row)
        end = left + scale * max(values, default=0)
        if values:
            length = scale * statistics.median(values)
            size = f'width="{length:.1f}" height="{BAR_HEIGHT}"'
            yield f'<rect x="{left}" y="{y - BAR_HEIGHT / 2:.0f}" {size} fill="{_colour(contestant)}"/>'
            yield f'<path d="M{left + scale * min(values):.1f} {y:.0f}H{end:.1f}" stroke="#222222"/>'
        yield _text(end + 6, y, median(values))


def _colour(contestant: Contestant) -> str:
    if contestant in (BY_HAND, BY_HAND_BATCHES):
        return "#bbbbbb"
    if contestant == RELEASE:
        return "#b3d7ee"
    return "#3d9bd5" if contestant.name.startswith(OURS) else "#e69f00"


def _middle(row: int) -> float:
    return TOP + ROW_HEIGHT * (row + 0.5)


def _heading(x: float, text: str) -> str:
    return f'<g font-weight="bold">{_text(x, TOP - 18, text)}</g>'


def _text(x: float, middle: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{middle + 4:.0f}" text-anchor="{anchor}">{escape(text)}</text>'
