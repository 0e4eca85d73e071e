"""Runs one broker's faults in sandboxes, and reports the results."""

import json
import subprocess
import sys
from dataclasses import asdict
from functools import partial

from tests import ROOT
from tests.support.checkout import Checkout
from tests.support.load import RATE_VARIABLE
from tests.system.chaos.chain.faults import CHAIN_BROKERS, CHAIN_FAULTS
from tests.system.chaos.chain.result import ChainResult
from tests.system.chaos.clusters import broker_class
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.infrastructure.commands import SetupError
from tests.system.chaos.result import Result
from tests.system.chaos.slowness.faults import SLOW_BROKERS, SLOW_FAULTS
from tests.system.chaos.slowness.result import SlownessResult

OUTPUT = ROOT / "build" / "chaos"


def run_broker(broker, names, seed, *, rate=0, folder=None, environment=None, say=print):
    """Yield the result of each applicable fault. After a failure, the next fault gets a new deployment."""
    cluster = broker_class(broker)
    cluster.install()
    folder = folder or OUTPUT / broker
    environment = {**(environment or {}), RATE_VARIABLE: str(rate)}
    run = partial(_run_cells, broker, seed, rate, folder, environment, say)

    single = [name for name in names if name in CATALOG and name not in cluster.not_applicable]
    yield from run("tests.system.chaos.inside", single)
    if broker in CHAIN_BROKERS:
        yield from run("tests.system.chaos.chain.inside", [name for name in names if name in CHAIN_FAULTS])
    if broker in SLOW_BROKERS:
        yield from run("tests.system.chaos.slowness.inside", [name for name in names if name in SLOW_FAULTS])


def parse_result(text):
    fields = json.loads(text)
    if fields["fault"] in SLOW_FAULTS:
        return SlownessResult(**fields)
    return ChainResult(**fields) if fields["fault"] in CHAIN_FAULTS else Result(**fields)


def _run_cells(broker, seed, rate, folder, environment, say, module, remaining):
    while remaining:
        done = []
        checkout = Checkout.read() if (ROOT / ".git").exists() else None
        command = [sys.executable, "-m", module, broker, str(seed), str(folder), *remaining]
        with sandbox.start(command, environment, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
            try:
                for line in process.stdout:
                    result = parse_result(line)
                    result.commit = checkout.label() if checkout else "unknown"
                    (folder / result.fault / "result.json").write_text(json.dumps(asdict(result)))
                    done.append(result.fault)
                    say(f"{broker} {result.summary()}")
                    if result.failures:
                        say(failure_report(broker, result, done, folder / result.fault, rate))
                    yield result
            finally:
                process.kill()

        if not done:
            raise SetupError(f"the deployment on {broker} did not start; its logs are in {folder / 'startup'}")
        remaining = remaining[len(done) :]


def failure_report(broker, result, sequence, folder, rate=0):
    def command(names):
        return f'make chaos BROKERS={broker} SEED={result.seed} FAULTS="{" ".join(names)}"' + (
            f" RATE={rate}" if rate else ""
        )

    lines = [f"  - {failure}" for failure in result.failures]
    lines += ["Timeline:", (folder / "timeline.txt").read_text(), f"Logs: {folder}", f"Seed: {result.seed}"]
    lines.append(f"Repeat it: {command([result.fault])}")
    if len(sequence) > 1:
        lines.append(f"With the faults before it: {command(sequence)}")
    return "\n".join(lines)
