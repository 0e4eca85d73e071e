"""Runs cells of the chain inside a sandbox, until one fails. It has the arguments of `tests.system.chaos.inside`."""

import json
import sys
import time
import traceback
from dataclasses import asdict
from pathlib import Path

from tests.system.chaos.chain.deployment import Chain
from tests.system.chaos.chain.experiment import ChainExperiment
from tests.system.chaos.clusters import broker_class
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.infrastructure.commands import SetupError
from tests.system.chaos.inside import save_logs


def run_faults(broker, seed, folder, names):
    sandbox.prepare()
    chain = Chain(broker_class(broker), seed)
    began_at = time.monotonic()
    try:
        chain.start()
    except SetupError:
        save_logs(chain.timeline, chain.network, folder / "startup", began_at)
        raise

    for name in names:
        began_at = time.monotonic()
        experiment = ChainExperiment(chain, name, seed)
        try:
            experiment.run()
        except Exception:  # the next fault gets a new deployment
            experiment.result.failures.append(f"the suite itself failed:\n{traceback.format_exc()}")

        save_logs(chain.timeline, chain.network, folder / name, began_at)
        checks = [check.describe(experiment.began_at) + "\n" for check in chain.checks(experiment.began_at)]
        (folder / name / "checks.txt").write_text("".join(checks))
        print(json.dumps(asdict(experiment.result)), flush=True)  # noqa: T201

        if experiment.result.failures:
            return


if __name__ == "__main__":
    run_faults(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4:])
