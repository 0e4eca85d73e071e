"""The command behind `make chaos`."""

import argparse
import random
import sys
from functools import partial

from tests.system.chaos.clusters import BROKERS
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.runner import run_broker

say = partial(print, flush=True)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.system.chaos", description="Run the fault-injection suite.")
    parser.add_argument("--brokers", nargs="*", choices=BROKERS, help="default: all")
    parser.add_argument("--faults", nargs="*", choices=list(CATALOG), help="default: all")
    parser.add_argument("--seed", nargs="?", type=int, help="default: a random one")
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    if reason := sandbox.missing_requirement():
        sys.exit(f"The fault-injection suite cannot run: {reason}")

    seed = random.randrange(1_000_000) if arguments.seed is None else arguments.seed
    say(f"seed {seed}")

    failed = []
    for broker in arguments.brokers or BROKERS:
        results = run_broker(broker, arguments.faults or list(CATALOG), seed, say=say)
        failed += [f"{broker} {result.fault}" for result in results if result.failures]

    if failed:
        sys.exit(f"failed with seed {seed}: {', '.join(failed)}")


main()
