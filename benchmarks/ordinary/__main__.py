"""Measures the ordinary day on one broker, and prints the figures. It starts its own servers."""

from __future__ import annotations

import argparse
import logging

from benchmarks.deploy.service import CLUSTERS
from benchmarks.markdown import percentiles
from benchmarks.ordinary.measurements import LIBRARIES, REAL, Size, measure_selected


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ordinary", description=__doc__)
    parser.add_argument("broker", choices=CLUSTERS)
    parser.add_argument("libraries", nargs="*", default=LIBRARIES, help=f"{', '.join(LIBRARIES)}, or a commit")
    parser.add_argument("--topics", type=int, default=REAL.topics)
    parser.add_argument("--rounds", type=int, default=REAL.rounds)
    given = parser.parse_args()
    logging.disable()

    libraries = {name: LIBRARIES.get(name, name) for name in given.libraries}
    figures = measure_selected(given.broker, Size(topics=given.topics, rounds=given.rounds), libraries)

    figures.show()
    for label in figures.samples:
        print(f"{label + ' (p50 / p99)':76} {' / '.join(percentiles(figures, label))}")
    print(*figures.violations, sep="\n")


if __name__ == "__main__":
    main()
