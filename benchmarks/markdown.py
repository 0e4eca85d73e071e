"""Formats the generated parts of the documentation."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Collection, Iterable, Sequence

from benchmarks.figures import Figures, rounded

COLUMNS = 100


def paragraph(text: str, indent: str = "") -> str:
    line = " ".join(filter(None, text.replace("\n", " ").split(" ")))  # a no-break space is not a separator
    lines = textwrap.fill(line, COLUMNS, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)
    return lines.replace("\N{NO-BREAK SPACE}", " ")


def bullets(*items: str) -> str:
    return "\n".join(paragraph(f"- {item}", indent="  ") for item in items)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def median(values: Sequence[float] | None) -> str:
    """Return the rounded median, or a dash if nothing was measured."""
    return rounded(statistics.median(values)) if values else "–"


def mean(values: Sequence[float] | None) -> str:
    """Return the geometric mean, or a dash. Unlike with medians, the ratio of two means is the mean of the ratios."""
    return rounded(statistics.geometric_mean(values)) if values else "–"


def ratio(value: float | None, base: float | None) -> str:
    """Return the rounded quotient, or a dash if either was not measured."""
    return rounded(value / base) if value is not None and base else "–"


def count(values: Sequence[float] | None) -> str:
    return f"{statistics.median(values):,.0f}" if values else "–"


def span(numbers: Collection[float]) -> str:
    """Return the range of some whole numbers in words, or a dash."""
    if not numbers:
        return "–"
    return " to ".join(f"{number:,.0f}" for number in sorted({min(numbers), max(numbers)}))


def unbreakable(text: str) -> str:
    """Return a text that `paragraph` keeps on one line."""
    return text.replace(" ", "\N{NO-BREAK SPACE}")


def join(blocks: Iterable[str]) -> str:
    return "\n\n".join(filter(None, blocks)) + "\n"


def version_list(versions: Iterable[str]) -> str:
    """Return a sentence for `paragraph`, in which no name is separated from its version."""
    names = sorted(map(unbreakable, versions), key=str.lower)
    return f"Versions: {', '.join(names)}." if names else ""


def percentiles(figures: Figures, label: str, percents: Sequence[int] = (50, 99)) -> list[str]:
    """Return rounded percentiles of a label's samples, or dashes if nothing was measured."""
    values = (figures.percentile(label, percent) for percent in percents)
    return ["–" if value is None else rounded(value) for value in values]
