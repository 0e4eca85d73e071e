"""The body of the page's section on steady load."""

from __future__ import annotations

import statistics
from collections.abc import Iterator

from benchmarks.figures import Figures, rounded
from benchmarks.markdown import paragraph, table
from benchmarks.parts import BROKERS as TITLES
from benchmarks.results import Results
from benchmarks.steady.flatness import TOLERANCES, ends, slowdown
from benchmarks.steady.load import BROKERS, BUSY, REAL
from benchmarks.steady.service import ORDERS, WORKERS, WRONG_EFFECTS


def _change(figures: Figures, prefix: str) -> str:
    by_process = [ends(values) for label, values in figures.items() if label.startswith(prefix)]
    return "→".join(rounded(sum(end)) for end in zip(*by_process, strict=True)) or "–"


def steady_load(results: Results) -> Iterator[str]:
    figures = results["steady"].figures
    if BUSY not in figures:
        return

    totals = [
        (metric, *(f"{sum(figures[f'{metric}: {broker}']):,.0f}" for broker in BROKERS), "–")
        for metric in (ORDERS, WRONG_EFFECTS)
    ]
    changes = [
        (metric, *(_change(figures, f"{metric}: {broker}") for broker in BROKERS), str(tolerance))
        for metric, tolerance in TOLERANCES.items()
    ]

    yield paragraph(f"""
        Three services each got {REAL.rate:g} orders per second for {len(figures[BUSY])} minutes after a warm-up, which
        kept the machine {statistics.median(figures[BUSY]):.0f}% busy. Each had {REAL.topics} topics, a web process with
        its relay, {WORKERS} workers, the production profile, metrics and traces. Cells compare the medians of the first
        and the last third, summed over the processes.""")
    yield table(("Measure", *(TITLES[broker] for broker in BROKERS), "Allowed rise"), [*totals, *changes])
    yield paragraph(f"""
        The limits on memory, descriptors and connections apply to each process. A fixed computation took
        {slowdown(figures):.2f} times as long at the end. Above 1, that factor multiplies the CPU limits, and its square
        the latency limits. The servers' memory and storage are not covered, and nothing expires within the hour.""")
