"""Searches for the concurrency with which each peer has its highest throughput, and saves it in concurrency.json.

It takes about 12 minutes for all brokers, and needs an idle machine.
"""

from __future__ import annotations

import argparse
import json
import logging
import signal
import statistics
import sys
from dataclasses import replace

from benchmarks.figures import spread
from benchmarks.job.comparison import Schedule, compare
from benchmarks.job.contestants import FASTSTREAM, FASTSTREAM_OUTBOX, PAIRS, TUNING_FILE, Contestant
from benchmarks.job.workload import THROUGHPUT
from benchmarks.parts import stopping_afterwards

CANDIDATES = (1, 4, 8, 16, 32)
KAFKA_CONSUMERS = (3, 4, 6, 12)
"""These divide the partitions evenly."""


def search(peer: Contestant, broker: str, option: str, rounds: int) -> int:
    """Return the best value of an option."""
    values = KAFKA_CONSUMERS if (broker, option) == ("kafka", "concurrency") else CANDIDATES
    candidates = {value: replace(peer, phases=("full",)).on(broker).with_options(**{option: value}) for value in values}
    figures = compare(list(candidates.values()), Schedule(rounds), broker)
    if figures.absent:
        sys.exit("\n".join(f"{name} has no figures: {cause}" for name, cause in figures.absent.items()))

    rates = {value: figures[candidate.label(THROUGHPUT)] for value, candidate in candidates.items()}
    for value, candidate in candidates.items():
        print(f"{broker}: {candidate.name:40} {spread(rates[value])} orders per second", flush=True)
    return max(values, key=lambda value: statistics.geometric_mean(rates[value]))


def tune(broker: str, rounds: int) -> None:
    """faststream-outbox has FastStream's worker, so only its relay needs another search."""
    for _, peer in PAIRS[broker]:
        option = "relay_concurrency" if peer == FASTSTREAM_OUTBOX else "concurrency"
        best = search(peer, broker, option, rounds)

        saved = json.loads(TUNING_FILE.read_text("utf-8"))
        for contestant in (FASTSTREAM, FASTSTREAM_OUTBOX) if peer == FASTSTREAM else (peer,):
            saved[broker][contestant.name][option] = best
        TUNING_FILE.write_text(json.dumps(saved, indent=2) + "\n", "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.job.tuning", description=__doc__)
    parser.add_argument("--brokers", nargs="+", choices=PAIRS, default=list(PAIRS), help="by default all")
    parser.add_argument("--rounds", type=int, default=2, help="by default 2")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    logging.disable()
    for broker in arguments.brokers:
        with stopping_afterwards(broker):
            tune(broker, arguments.rounds)
    print(f"Wrote {TUNING_FILE}")


if __name__ == "__main__":
    main()
