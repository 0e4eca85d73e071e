"""The published results: one file for each broker, with one line for each fault."""

import json
from dataclasses import asdict
from pathlib import Path

from tests.system.chaos.chain.faults import CHAIN_FAULTS
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.runner import parse_result
from tests.system.chaos.slowness.faults import SLOW_FAULTS

FOLDER = Path(__file__).with_name("results")
ALL_FAULTS = (*CATALOG, *CHAIN_FAULTS, *SLOW_FAULTS)
RELEASE_CHECK = FOLDER / "release-check.jsonl"


def load(broker, names=ALL_FAULTS):
    """Return a broker's published results for some faults, by fault name."""
    path = FOLDER / f"{broker}.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    results = [parse_result(line) for line in lines]
    return {result.fault: result for result in results if result.fault in names}


def update(broker, run_folder):
    """Replace a broker's published results with those that runs have left in a folder."""
    results = load(broker)
    for path in run_folder.glob("*/result.json"):
        result = parse_result(path.read_text())
        result.failures = [failure.partition("\n")[0] for failure in result.failures]  # tracebacks have local paths
        results[result.fault] = result

    FOLDER.mkdir(exist_ok=True)
    lines = [json.dumps(asdict(results[name])) + "\n" for name in ALL_FAULTS if name in results]
    (FOLDER / f"{broker}.jsonl").write_text("".join(lines))
