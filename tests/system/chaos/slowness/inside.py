"""Runs cells with a slow server in a sandbox, until one fails. It has the arguments of `tests.system.chaos.inside`."""

import json
import shutil
import sys
import traceback
from dataclasses import asdict
from pathlib import Path

from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.slowness.experiment import SlownessExperiment
from tests.system.chaos.slowness.system import running_system


def run_faults(broker, seed, folder, names):
    sandbox.prepare()
    with running_system(broker, seed) as system:
        for name in names:
            experiment = SlownessExperiment(system, name, seed)
            try:
                experiment.run()
            except Exception:  # the next fault gets a new deployment
                experiment.result.failures.append(f"the cell did not finish:\n{traceback.format_exc()}")

            shutil.rmtree(folder / name, ignore_errors=True)
            shutil.copytree(system.deployment.folder, folder / name)
            (system.deployment.folder / "timeline.txt").unlink()
            print(json.dumps(asdict(experiment.result)), flush=True)  # noqa: T201

            if experiment.result.failures:
                return


if __name__ == "__main__":
    run_faults(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4:])
