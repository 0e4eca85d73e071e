"""Writes the headline figures between two markers in README.md."""

from __future__ import annotations

from pathlib import Path

from benchmarks.job.broker_section import by_broker, defects
from benchmarks.job.comparison import BROKER_LOAD
from benchmarks.job.contestants import PAIRS
from benchmarks.job.sections import RATIO_LEGEND, throughput_ratio
from benchmarks.job.workload import CALLERS, FIXED_RATE, LATENCIES, ORDERS
from benchmarks.markdown import join, paragraph, percentiles, span, table, unbreakable
from benchmarks.parts import BROKERS
from benchmarks.results import Results

START = "<!-- written by make bench -->"
END = "<!-- end of make bench -->"


def update(results: Results, file: Path) -> None:
    """Replace the text between the markers.

    Raises:
        ValueError: The file does not contain both markers.
    """
    before, start, rest = file.read_text("utf-8").partition(START)
    _, end, after = rest.partition(END)
    if not (start and end):
        raise ValueError(f"{file} needs the lines {START} and {END} around its figures")

    file.write_text(f"{before}{START}\n\n{_render(results)}\n{END}{after}", "utf-8")


def _render(results: Results) -> str:
    brokers = by_broker(results)
    orders = [
        values[0] for figures in brokers.values() for label, values in figures.items() if label.startswith(ORDERS)
    ]
    head = (
        "Broker",
        "Peer",
        "Throughput: reliamq ÷ peer",
        "p50, ms: reliamq / peer",
        "Lost/doubled/reordered: reliamq",
        "… peer",
    )
    rows = [
        (
            BROKERS[broker],
            peer.title,
            throughput_ratio(figures, ours, peer),
            " / ".join(percentiles(figures, contestant.label(LATENCIES))[0] for contestant in (ours, peer)),
            defects(figures, ours),
            defects(figures, peer),
        )
        for broker, figures in brokers.items()
        for ours, peer in PAIRS[broker]
    ]

    introduction = paragraph(f"""
        Each library commits an order to PostgreSQL, and then its effect, in one producer and one worker process.
        Throughput is with {CALLERS} callers, and latency at {FIXED_RATE} orders per second. For the last two columns,
        both processes were killed {BROKER_LOAD.kills} times under full load, during {span(orders)} orders.""")
    conditions = paragraph(f"""
        {RATIO_LEGEND} reliamq has the production profile. The peers are tuned, deduplicate by hand, and have their
        safest settings, but [guarantees differ](docs/about/comparison.md#measurements). Measured with
        {unbreakable("`make bench PARTS=comparison`")} {results.origin()}.""")
    return join([introduction, table(head, rows), conditions])
