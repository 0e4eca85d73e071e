"""The command behind `make chaos`."""

import argparse
import random
import sys
from functools import partial
from pathlib import Path

from tests.system.chaos.chain.faults import CHAIN_BROKERS, CHAIN_FAULTS
from tests.system.chaos.clusters import BROKERS
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.runner import OUTPUT, run_broker
from tests.system.chaos.slowness.faults import SLOW_FAULTS

GROUPS = {"chain": CHAIN_FAULTS, "slow": SLOW_FAULTS}
LOADED_FAULTS = ["broker-failover", "broker-restore"]

say = partial(print, flush=True)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.system.chaos", description="Run the fault-injection suite.")
    parser.add_argument("--brokers", nargs="*", choices=BROKERS, help="default: all")
    parser.add_argument(
        "--faults",
        nargs="*",
        choices=[*CATALOG, *CHAIN_FAULTS, *SLOW_FAULTS, *GROUPS],
        help="default: all; 'chain' selects all of the chain, and 'slow' all with a slow server",
    )
    parser.add_argument("--seed", nargs="?", type=int, help="default: a random one")
    parser.add_argument("--rate", type=int, default=0, help="orders per second, with default timeouts")
    parser.add_argument("--output", type=Path, help="the folder for results and logs")
    arguments = parser.parse_args()

    # Results under load stay apart, so that they are not published as cells of the matrix.
    arguments.output = arguments.output or (OUTPUT / f"rate-{arguments.rate}" if arguments.rate else OUTPUT)
    if arguments.rate:
        arguments.faults = arguments.faults or LOADED_FAULTS
        if arguments.rate < 0 or not set(arguments.faults) <= set(LOADED_FAULTS):
            parser.error(f"a rate must be positive, and applies only to {' and '.join(LOADED_FAULTS)}")

    selected = arguments.faults or [*CATALOG, *GROUPS]
    arguments.faults = [name for choice in selected for name in GROUPS.get(choice, [choice])]
    if CATALOG.keys().isdisjoint(arguments.faults):
        arguments.brokers = arguments.brokers or CHAIN_BROKERS
        if not set(arguments.brokers) <= set(CHAIN_BROKERS):
            parser.error(f"these faults run only on {', '.join(CHAIN_BROKERS)}")
    return arguments


def main():
    arguments = parse_arguments()
    if reason := sandbox.missing_requirement():
        sys.exit(f"The fault-injection suite cannot run: {reason}")

    seed = random.randrange(1_000_000) if arguments.seed is None else arguments.seed
    say(f"seed {seed}")

    failed = []
    for broker in arguments.brokers or BROKERS:
        folder = arguments.output.resolve() / broker
        results = run_broker(broker, arguments.faults, seed, rate=arguments.rate, folder=folder, say=say)
        failed += [f"{broker} {result.fault}" for result in results if result.failures]

    if failed:
        sys.exit(f"failed with seed {seed}: {', '.join(failed)}")


main()
