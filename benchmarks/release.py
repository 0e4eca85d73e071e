"""Today's tree beside the last release, in two minutes: ``python -m benchmarks.release [--base COMMIT] [BROKER…]``.

Both run in this environment, each in a process of its own, and take turns.  Above 1, today's tree is the faster one.
The ratio of the CPU moves less than that of the rates if the machine has other work.
"""

from __future__ import annotations

import argparse
import asyncio
import logging

from tests.system.upgrade.released import LATEST_RELEASE, environment

from benchmarks.broker import running
from benchmarks.figures import CPU, spread
from benchmarks.variants import WORKS, Variant, compare

MESSAGES, SECONDS = {"embedded": 10_000, "kafka": 20_000, "rabbitmq": 8_000, "redis": 15_000}, 22.0
"""For a turn on each broker that the release has; and for all turns on one."""


def show(name: str, base: str, quick: bool) -> None:
    variants = {version: Variant(environment=environment(version)) for version in ("today", base)}
    with running(name) as broker:
        figures = asyncio.run(compare(broker, variants, *((2_000, 0) if quick else (MESSAGES[name], SECONDS))))
    for work in (f"{one} on {broker.title}" for one in WORKS):
        today, released = (f"{work}: {version}" for version in variants)
        by_rate, by_cpu = figures.ratios(today, released), figures.ratios(released + CPU, today + CPU)
        print(f"{work:22} {spread(figures[today]):28} {spread(by_rate):20} {spread(by_cpu)}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.release", description=__doc__)
    parser.add_argument("brokers", nargs="*", metavar="BROKER", help=f"of {', '.join(MESSAGES)}; by default all")
    parser.add_argument("--base", default=LATEST_RELEASE, metavar="COMMIT", help="by default the last release")
    parser.add_argument("--quick", action="store_true", help="one turn of few messages, to see that it runs")
    given = parser.parse_args()
    if unknown := set(given.brokers) - MESSAGES.keys():
        parser.error(f"the release has no broker {', '.join(sorted(unknown))}")
    logging.disable()
    print(f"{'':22} {'today, a second':28} {f'of {given.base}':20} the same by CPU", flush=True)
    for name in given.brokers or MESSAGES:
        show(name, given.base, given.quick)


if __name__ == "__main__":
    main()
