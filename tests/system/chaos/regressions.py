"""Checks that the suite detects known bugs: ``python -m tests.system.chaos.regressions [NAME...]``

Each regression disables a fix in a copy of the source, and runs the cell that must then find missing or double effects.
"""

import argparse
import shutil
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.runner import OUTPUT, run_broker

say = partial(print, flush=True)


@dataclass(frozen=True)
class Patch:
    """Replaces a text that occurs exactly once in a file below ``src``."""

    path: str
    old: str
    new: str

    def patched_text(self, source):
        text = (source / self.path).read_text()
        if text.count(self.old) != 1:
            raise ValueError(f"{self.path} must contain {self.old!r} exactly once; update the patch in {__file__}")
        return text.replace(self.old, self.new)


@dataclass(frozen=True)
class Regression:
    """A bug, the cell that detects it, the patches that bring it back, and the count in the result that shows it."""

    description: str
    broker: str
    fault: str
    patches: list[Patch]
    symptom: str = "lost"


OVERWRITE_OLDER_PROGRESS = [
    Patch("reliamq/logkit/ownership.py", "elif stored.written_at < partition.progress.written_at:", "elif False:"),
    Patch(
        "reliamq/logkit/member.py",
        'if entry.get("until", self._confirmed_until) < self._confirmed_until:',
        "if False:",
    ),
]
IGNORE_TRUNCATION = Patch("reliamq_nats/truncation.py", "if sequence <= 0:", "if True:")
TRUST_VISIBLE_COMMITS = Patch(
    "reliamq/idempotency/sqlalchemy_driver.py",
    "def confirm_replication(self) -> None:",
    "def confirm_replication(self) -> None:\n        return",
)

REGRESSIONS = {
    "reused-positions": Regression(
        "a worker skips new messages after a restored stream has reused their sequence numbers",
        "nats",
        "broker-restore",
        [*OVERWRITE_OLDER_PROGRESS, IGNORE_TRUNCATION],
    ),
    "overwritten-progress": Regression(
        "a worker overwrites restored progress, and never delivers the messages whose effects were rolled back",
        "postgresql-shared",
        "database-restore",
        OVERWRITE_OLDER_PROGRESS,
    ),
    "unreplicated-duplicate": Regression(
        "a worker acknowledges a duplicate whose inbox row the standby does not have",
        "embedded",
        "unreplicated-commits",
        [TRUST_VISIBLE_COMMITS],
    ),
    "random-ids": Regression(
        "a step that runs again sends its messages under new ids, so cards are charged twice",
        "redis",
        "chain-failover",
        [Patch("reliamq/consuming/invoker.py", "current_run.set(run)", "pass")],
        symptom="double_charges",
    ),
}


def is_detected(name, seed):
    """Run a regression's cell on patched source, and return whether it fails with the bug's symptom."""
    regression = REGRESSIONS[name]
    folder = OUTPUT / "regressions" / name
    say(f"{name}: {regression.description}")

    with tempfile.TemporaryDirectory() as temporary:
        source = Path(temporary) / "src"
        shutil.copytree(ROOT / "src", source, ignore=shutil.ignore_patterns("__pycache__"))
        for patch in regression.patches:
            (source / patch.path).write_text(patch.patched_text(source))

        options = {"folder": folder, "environment": {"PYTHONPATH": str(source)}, "say": lambda text: None}
        (result,) = run_broker(regression.broker, [regression.fault], seed, **options)

    say(f"  {regression.broker} {result.summary()}")
    for failure in result.failures:
        say(f"  - {failure}")

    # Any other failure, such as one of the suite itself, says nothing about this bug.
    has_symptom = getattr(result, regression.symptom) > 0
    verdict = "detected" if has_symptom else "NOT DETECTED"
    say(f"  {verdict}; logs: {folder / regression.fault}")
    return has_symptom


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.system.chaos.regressions", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(REGRESSIONS)}; default: all")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()

    if unknown := set(arguments.names) - REGRESSIONS.keys():
        parser.error(f"unknown regressions: {', '.join(sorted(unknown))}")
    if reason := sandbox.missing_requirement():
        sys.exit(f"The fault-injection suite cannot run: {reason}")

    missed = [name for name in arguments.names or REGRESSIONS if not is_detected(name, arguments.seed)]
    if missed:
        sys.exit(f"the suite did not detect, with seed {arguments.seed}: {', '.join(missed)}")


if __name__ == "__main__":
    main()
