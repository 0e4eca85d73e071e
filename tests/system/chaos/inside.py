"""Runs faults inside a sandbox, until one fails: ``python -m tests.system.chaos.inside BROKER SEED FOLDER FAULT...``"""

import json
import shutil
import sys
import time
import traceback
from dataclasses import asdict
from pathlib import Path

from tests.system.chaos.clusters import broker_class
from tests.system.chaos.deployment import APPLICATION, Deployment
from tests.system.chaos.experiment import Experiment
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.infrastructure.commands import SetupError
from tests.system.chaos.laboratory import Laboratory


def run_faults(broker, seed, folder, names):
    sandbox.prepare()
    laboratory = Laboratory(Deployment(broker_class(broker)))
    began_at = time.monotonic()
    try:
        laboratory.start()
    except SetupError:
        save_logs(laboratory.timeline, laboratory.deployment.network, folder / "startup", began_at)
        raise

    for name in names:
        experiment = Experiment(laboratory, CATALOG[name], seed)
        try:
            experiment.run()
        except Exception:  # the next fault gets a new deployment
            experiment.result.failures.append(f"the suite itself failed:\n{traceback.format_exc()}")

        save_logs(laboratory.timeline, laboratory.deployment.network, folder / name, experiment.began_at)
        if experiment.result.failures:
            save_status(laboratory, folder / name)
        print(json.dumps(asdict(experiment.result)), flush=True)  # noqa: T201

        if experiment.result.failures:
            return


def save_status(laboratory, folder):
    try:
        status = laboratory.deployment.command("status", APPLICATION)
    except SetupError as error:
        status = str(error)
    (folder / "status.txt").write_text(status)


def save_logs(timeline, network, folder, since):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "timeline.txt").write_text(timeline.render(since) + "\n")
    for host in network.hosts:
        shutil.copy(host.log, folder / f"{host}.log")


if __name__ == "__main__":
    run_faults(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4:])
