"""Compares chosen contestants of the main job, and prints their figures. It writes no file.

NAME@COMMIT runs a contestant on another commit of reliamq, and NAME,OPTION=VALUE changes an option of its
implementation, as in `async,driver=psycopg,concurrency=8@main`. Ratios are against the first contestant, with their
95 % confidence intervals. On a busy machine, CPU time, commits and connections are more reliable than rates and
latencies.
"""

from __future__ import annotations

import argparse
import json
import logging
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tests import ROOT

from benchmarks.figures import Figures, estimate, spread
from benchmarks.job import workload
from benchmarks.job.comparison import QUICK, Schedule, compare
from benchmarks.job.contestants import ON_BROKERS, ON_POSTGRESQL, OTHERS, PAIRS, Contestant
from benchmarks.markdown import percentiles
from benchmarks.parts import BROKERS, stopping_afterwards

BY_NAME = {
    contestant.name: contestant
    for contestant in (*ON_BROKERS, *ON_POSTGRESQL, *OTHERS)
    if contestant.version == "today"
}
COMPARED = (workload.THROUGHPUT, workload.MEDIAN_LATENCY, workload.IDLE_LATENCY, workload.TOTAL_CPU)


def parse_option(text: str) -> tuple[str, object]:
    option, separator, value = text.partition("=")
    if not separator:
        raise argparse.ArgumentTypeError(f"the option '{text}' has no value; write OPTION=VALUE")
    try:
        return option, json.loads(value)
    except json.JSONDecodeError:
        return option, value


def parse_contestant(text: str, broker: str | None) -> Contestant:
    description, _, revision = text.partition("@")
    name, *options = description.split(",")
    if name not in BY_NAME:
        raise argparse.ArgumentTypeError(f"there is no contestant '{name}'; choose from {', '.join(BY_NAME)}")

    supported = [candidate for candidate, pairs in PAIRS.items() if any(peer.name == name for _, peer in pairs)]
    if supported and broker not in supported:
        raise argparse.ArgumentTypeError(f"'{name}' needs --broker {' or '.join(supported)}")

    contestant = BY_NAME[name].on(broker).with_options(**dict(map(parse_option, options)))
    if not revision:
        return contestant

    command = [shutil.which("git") or "git", "rev-parse", "--verify", "--short=8", f"{revision}^{{commit}}"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if not commit:
        raise argparse.ArgumentTypeError(f"there is no commit '{revision}'")
    return contestant.at(commit)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.job", description=__doc__)
    parser.add_argument("contestants", nargs="+", metavar="NAME", help=", ".join(BY_NAME))
    parser.add_argument("--broker", choices=BROKERS, help="by default PostgreSQL")
    parser.add_argument("--rounds", type=int, default=3, help="by default 3")
    parser.add_argument("--seconds", type=float, default=3, help="of full load in each turn; by default 3")
    parser.add_argument(
        "--phases",
        nargs="+",
        choices=workload.PHASES,
        default=("full", "rate", "idle"),
        help="full load, a fixed rate, single orders, full load with one key, and kills; by default the first three",
    )
    parser.add_argument("--quick", action="store_true", help="one short round, to check that the contestants run")

    arguments = parser.parse_args()
    try:
        arguments.contestants = [parse_contestant(text, arguments.broker) for text in arguments.contestants]
    except argparse.ArgumentTypeError as error:
        parser.error(str(error))

    if arguments.seconds <= 0:
        parser.error("--seconds must be greater than zero")
    if "kills" in arguments.phases and arguments.broker not in PAIRS:
        parser.error(f"the phase 'kills' needs --broker {' or '.join(PAIRS)}")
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
                comparison = f"÷ {first.name}: {estimate(ratios)}" if ratios and contestant != first else ""
                yield f"  {metric:36} {spread(values):24} {comparison}".rstrip()

        if (label := contestant.label(workload.LATENCIES)) in figures.samples:
            yield f"  {f'p50 / p99 at {workload.FIXED_RATE}/s, ms':36} {' / '.join(percentiles(figures, label))}"


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    logging.disable()
    arguments = parse_arguments()
    phases = tuple(phase for phase in arguments.phases if phase != "kills")
    contestants = [replace(contestant, phases=phases) for contestant in arguments.contestants if phases]
    if "kills" in arguments.phases:
        contestants += [contestant.with_kills() for contestant in arguments.contestants]

    schedule = QUICK if arguments.quick else Schedule(arguments.rounds, workload.Load(full_seconds=arguments.seconds))
    with stopping_afterwards(arguments.broker):
        figures = compare(contestants, schedule, arguments.broker)

    print("\n".join(report(figures, contestants)))
    if figures.absent:
        sys.exit("\n".join(f"{name} has no figures: {cause}" for name, cause in figures.absent.items()))


if __name__ == "__main__":
    main()
