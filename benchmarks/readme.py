"""Writes the headline figures between two markers in README.md."""

from __future__ import annotations

from pathlib import Path

from benchmarks.job import contestants
from benchmarks.job.workload import FIXED_RATE, LATENCIES, THROUGHPUT
from benchmarks.markdown import median, paragraph, percentiles, table
from benchmarks.parts import MAIN_PARTS
from benchmarks.results import Results

START = "<!-- written by make bench -->"
END = "<!-- end of make bench -->"
GROUPS = (contestants.SESSIONS, contestants.CONNECTIONS, contestants.DJANGO_ALONE)


def update(results: Results, file: Path) -> None:
    """Replace the text between the markers.

    Raises:
        NotPublishable: The results do not meet the conditions for publication.
        ValueError: The file does not contain both markers.
    """
    results = results.only(MAIN_PARTS)
    results.check_publishable()
    before, start, rest = file.read_text("utf-8").partition(START)
    _, end, after = rest.partition(END)
    if not (start and end):
        raise ValueError(f"{file} needs the lines {START} and {END} around its figures")

    file.write_text(f"{before}{START}\n\n{_render(results)}\n\n{END}{after}", "utf-8")


def _render(results: Results) -> str:
    figures = results["job"].figures
    introduction = paragraph(f"""
        [Performance](docs/about/performance.md) measures the whole path: an order and its message commit together, and
        a handler then commits the order's effect. The producer, the relay and the worker are separate processes with
        default settings, and PostgreSQL is both database and broker. All shared one machine: {results.run.machine}.
        Latency runs from commit to commit, at {FIXED_RATE} orders per second. The libraries' guarantees differ, and
        that page lists them.""")
    rows = [
        (
            group.title,
            contestant.title,
            median(figures.get(contestant.label(THROUGHPUT))),
            *percentiles(figures, contestant.label(LATENCIES)),
        )
        for group in GROUPS
        for contestant in group.contestants
        if contestant != contestants.PRODUCTION
    ]
    head = ("Database library", "Messaging library", "Orders per second", "p50, ms", "p99, ms")
    return f"{introduction}\n\n{table(head, rows)}"
