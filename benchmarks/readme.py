"""Writes the headline figures between two markers in README.md."""

from __future__ import annotations

from pathlib import Path

from benchmarks.job import contestants
from benchmarks.job.workload import CALLERS, LATENCY, THROUGHPUT
from benchmarks.markdown import median, paragraph, table
from benchmarks.results import Results

START = "<!-- written by make bench -->"
END = "<!-- end of make bench -->"
CONTESTANTS = (contestants.SESSIONS, contestants.ASYNCPG, contestants.BATCHES, *contestants.PEERS, contestants.BY_HAND)


def update(results: Results, file: Path) -> None:
    """Replace the text between the markers.

    Raises:
        ValueError: The file does not contain both markers.
    """
    before, start, rest = file.read_text("utf-8").partition(START)
    _, end, after = rest.partition(END)
    if not (start and end):
        raise ValueError(f"{file} needs the lines {START} and {END} around its figures")

    file.write_text(f"{before}{START}\n\n{_render(results)}\n\n{END}{after}", "utf-8")


def _render(results: Results) -> str:
    figures = results["job"].figures
    introduction = paragraph(f"""
        [Performance](docs/about/performance.md) measures the whole path: an order and its message commit together, and
        a handler then commits the order's effect. These figures are for one process with {CALLERS} callers, and
        PostgreSQL as both database and broker. The process and the server shared one machine:
        {results.earliest.machine}. The libraries' guarantees differ, and that page lists them.""")
    rows = [
        (contestant.name, *(median(figures.get(f"{metric}: {contestant.name}")) for metric in (THROUGHPUT, LATENCY)))
        for contestant in CONTESTANTS
    ]
    return f"{introduction}\n\n{table(('', 'Orders per second', 'Idle latency, ms'), rows)}"
