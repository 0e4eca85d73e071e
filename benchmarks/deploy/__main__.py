"""Measures restarts and rolling deploys on one broker, and prints the figures. It starts its own servers."""

from __future__ import annotations

import argparse
import logging

from benchmarks.deploy.measurements import MEASUREMENTS, REAL, Size, measure_selected
from benchmarks.deploy.service import CLUSTERS
from benchmarks.figures import OURS
from benchmarks.markdown import percentiles
from benchmarks.scale.versions import VERSIONS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.deploy", description=__doc__)
    parser.add_argument("broker", choices=CLUSTERS)
    parser.add_argument("--only", choices=MEASUREMENTS, help="by default both")
    parser.add_argument("--today", action="store_true", help="leave out the last release")
    parser.add_argument("--topics", type=int, default=REAL.topics)
    parser.add_argument("--deploys", type=int, default=REAL.deploys, help="how often each worker is replaced")
    given = parser.parse_args()
    logging.disable()

    size = Size(topics=given.topics, deploys=given.deploys)
    names = [OURS] if given.today else list(VERSIONS)
    figures = measure_selected(given.broker, size, names, [given.only] if given.only else list(MEASUREMENTS))

    figures.show()
    for label in figures.samples:
        print(f"{label + ' (p50 / p99 / maximum)':76} {' / '.join(percentiles(figures, label, (50, 99, 100)))}")
    print(*figures.violations, sep="\n")


if __name__ == "__main__":
    main()
