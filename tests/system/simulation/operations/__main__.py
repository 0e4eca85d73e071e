"""`python -m tests.system.simulation.operations FIRST [LAST]` runs a range of seeds, or prints the trace of one."""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import gc
import sys
import time
import traceback
from collections import Counter

from tests.system.simulation.operations.simulation import OperatorSimulation


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int, nargs="?")
    arguments = parser.parse_args()
    seeds = range(arguments.first, (arguments.last or arguments.first) + 1)

    ran = Counter[str]()
    succeeded = Counter[str]()
    failed = []
    payments = 0
    verified = 0
    gc.disable()  # one collection after each run is cheaper
    for seed in seeds:
        simulation = _run(seed, prints_trace=len(seeds) == 1)
        ran.update(step.action for step in simulation.steps)
        succeeded.update(simulation.succeeded)
        payments += simulation.payments
        verified += simulation.is_verified
        if simulation.violations:
            failed.append(seed)

        gc.collect()
        if seed == seeds[0]:
            gc.freeze()

    for action, count in sorted(ran.items()):
        print(f"{action}: {count} ran, {succeeded[action]} succeeded")
    print(f"{len(seeds)} seeds, {payments} payments, {time.process_time():.0f} s of CPU time")
    print(f"reconcile --strict passed at the end of {verified} seeds")
    print(f"failed seeds: {failed or 'none'}")
    return 1 if failed else 0


def _run(seed: int, *, prints_trace: bool) -> OperatorSimulation:
    simulation = OperatorSimulation(seed)
    started = time.process_time()
    try:
        simulation.run()
    except Exception as error:
        traceback.print_exc()
        simulation.violations.append(f"error: {error!r}")

    if prints_trace:
        print(*simulation.trace.lines, sep="\n")
    steps = ", ".join(" ".join(step) for step in simulation.steps)
    verdict = "; ".join(simulation.violations) or ("ok" if simulation.is_verified else "ok, but --strict fails")
    print(f"seed {seed} ({time.process_time() - started:.1f} s; {steps}): {verdict}", flush=True)
    return simulation


if __name__ == "__main__":
    sys.exit(main())
