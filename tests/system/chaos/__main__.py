"""The command behind `make chaos`."""

import argparse
import random
import sys
from functools import partial

from tests.system.chaos.chain.faults import CHAIN_BROKERS, CHAIN_FAULTS
from tests.system.chaos.clusters import BROKERS
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.runner import run_broker

say = partial(print, flush=True)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.system.chaos", description="Run the fault-injection suite.")
    parser.add_argument("--brokers", nargs="*", choices=BROKERS, help="default: all")
    parser.add_argument(
        "--faults",
        nargs="*",
        choices=[*CATALOG, *CHAIN_FAULTS, "chain"],
        help="default: all; 'chain' selects all of the chain",
    )
    parser.add_argument("--seed", nargs="?", type=int, help="default: a random one")
    arguments = parser.parse_args()

    selected = arguments.faults or [*CATALOG, "chain"]
    arguments.faults = [name for choice in selected for name in (CHAIN_FAULTS if choice == "chain" else [choice])]
    if CATALOG.keys().isdisjoint(arguments.faults):
        arguments.brokers = arguments.brokers or CHAIN_BROKERS
        if not set(arguments.brokers) <= set(CHAIN_BROKERS):
            parser.error(f"the chain runs only on {', '.join(CHAIN_BROKERS)}")
    return arguments


def main():
    arguments = parse_arguments()
    if reason := sandbox.missing_requirement():
        sys.exit(f"The fault-injection suite cannot run: {reason}")

    seed = random.randrange(1_000_000) if arguments.seed is None else arguments.seed
    say(f"seed {seed}")

    failed = []
    for broker in arguments.brokers or BROKERS:
        results = run_broker(broker, arguments.faults, seed, say=say)
        failed += [f"{broker} {result.fault}" for result in results if result.failures]

    if failed:
        sys.exit(f"failed with seed {seed}: {', '.join(failed)}")


main()
