"""Compares chosen contestants of the main job, and prints their figures. It writes no file.

NAME@COMMIT runs a contestant on another commit of reliamq. Ratios are computed within each round, against the first
contestant. On a busy machine, CPU time, commits and connections are more reliable than rates and latencies.
"""

from __future__ import annotations

import argparse
import logging
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tests import ROOT

from benchmarks.figures import Figures, spread
from benchmarks.job import workload
from benchmarks.job.comparison import QUICK, Schedule, compare
from benchmarks.job.contestants import BESIDE_IDLE_TOPICS, ON_POSTGRESQL, Contestant
from benchmarks.markdown import percentiles
from benchmarks.parts import BROKERS, stopping_afterwards

BY_NAME = {
    contestant.name: contestant for contestant in (*ON_POSTGRESQL, BESIDE_IDLE_TOPICS) if contestant.version == "today"
}
COMPARED = (workload.THROUGHPUT, workload.IDLE_LATENCY, workload.TOTAL_CPU)


def parse_contestant(text: str) -> Contestant:
    name, _, revision = text.partition("@")
    if name not in BY_NAME:
        raise argparse.ArgumentTypeError(f"there is no contestant '{name}'; choose from {', '.join(BY_NAME)}")
    if not revision:
        return BY_NAME[name]

    command = [shutil.which("git") or "git", "rev-parse", "--verify", "--short=8", f"{revision}^{{commit}}"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if not commit:
        raise argparse.ArgumentTypeError(f"there is no commit '{revision}'")
    return BY_NAME[name].at(commit)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.job", description=__doc__)
    parser.add_argument("contestants", nargs="+", type=parse_contestant, metavar="NAME", help=", ".join(BY_NAME))
    parser.add_argument("--broker", choices=BROKERS, help="reliamq's broker; by default PostgreSQL")
    parser.add_argument("--rounds", type=int, default=3, help="by default 3")
    parser.add_argument(
        "--phases",
        nargs="+",
        choices=workload.PHASES,
        default=("full", "rate", "idle"),
        help="full load, a fixed rate, single orders, and full load with one key; by default the first three",
    )
    parser.add_argument("--quick", action="store_true", help="one short round, to check that the contestants run")

    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if len({contestant.name for contestant in arguments.contestants}) < len(arguments.contestants):
        parser.error("each contestant can take part only once")
    return arguments


def report(figures: Figures, contestants: Sequence[Contestant]) -> Iterator[str]:
    """Yield the lines for each contestant that has figures."""
    first = contestants[0]
    for contestant in contestants:
        if contestant.name in figures.absent:
            continue

        yield f"\n{contestant.name}"
        for label, values in figures.items():
            metric, _, name = label.partition(": ")
            if name == contestant.name:
                ratios = figures.ratios(label, first.label(metric)) if metric in COMPARED else []
                comparison = f"÷ {first.name}: {spread(ratios)}" if ratios and contestant != first else ""
                yield f"  {metric:36} {spread(values):24} {comparison}".rstrip()

        if (label := contestant.label(workload.LATENCIES)) in figures.samples:
            yield f"  {f'p50 / p99 at {workload.FIXED_RATE}/s, ms':36} {' / '.join(percentiles(figures, label))}"


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    logging.disable()
    arguments = parse_arguments()
    contestants = [replace(contestant, phases=tuple(arguments.phases)) for contestant in arguments.contestants]

    with stopping_afterwards(arguments.broker):
        figures = compare(contestants, QUICK if arguments.quick else Schedule(arguments.rounds), arguments.broker)

    print("\n".join(report(figures, contestants)))
    if figures.absent:
        sys.exit("\n".join(f"{name} has no figures: {cause}" for name, cause in figures.absent.items()))


if __name__ == "__main__":
    main()
