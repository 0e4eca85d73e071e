"""Runs the parts of `make test-full`, and keeps the result of each with the state of the files that it has tested."""

import json
import subprocess
import sys
from dataclasses import asdict, dataclass, replace
from functools import cache

import pytest

from tests import ROOT
from tests.support.affected.changes import changed_between, read_digests
from tests.support.affected.mapping import affected_parts
from tests.support.checkout import Checkout
from tests.support.selection import PARALLEL, PARTS

PYTEST = (sys.executable, "-m", "pytest", "-q")


@dataclass(frozen=True)
class Result:
    """The latest run of a part. `failures` counts its failed attempts, so that resuming hides no flaky test."""

    commit: str
    digests: dict[str, str]
    outcome: str = "unfinished"
    failures: int = 0


class Results:
    """The results of a checkout, in `build/test-full`."""

    def __init__(self, root=ROOT, options=PARALLEL):
        self._root = root
        self._options = options
        self._folder = root / "build" / "test-full"
        self._folder.mkdir(parents=True, exist_ok=True)
        self._list_modules = cache(self._collect)

    def affected_by(self, changed):
        return affected_parts(changed, self._list_modules)

    def run(self, part, *, resume):
        """Run a part, and return whether it has failed. With `resume`, omit the tests that have passed."""
        progress = self._folder / f"{part}.passed"
        digests = read_digests(self._root)
        result = self._load(part)
        if not resume or result is None or self._is_outdated(part, result, digests):
            progress.write_text("")
            result = Result(Checkout.read(self._root).label(), digests)
        elif result.outcome == "passed":
            return False

        self._save(part, replace(result, outcome="unfinished"))
        command = [*PYTEST, "--part", part, f"--progress={progress}", *self._options]
        code = subprocess.run(command, cwd=self._root).returncode

        is_complete = code == pytest.ExitCode.NO_TESTS_COLLECTED and progress.stat().st_size > 0
        has_failed = code != pytest.ExitCode.OK and not is_complete
        outcome = "FAILED" if has_failed else "passed"
        self._save(part, replace(result, outcome=outcome, failures=result.failures + has_failed))
        return has_failed

    def describe(self):
        """Return the state of each part on the present source."""
        digests = read_digests(self._root)
        return {part: self._describe(part, digests) for part in PARTS}

    def _describe(self, part, digests):
        result = self._load(part)
        if result is None:
            return "not run"
        if self._is_outdated(part, result, digests):
            return f"outdated: a change since {result.commit} affects it"

        source = "on this source" if result.digests == digests else f"on {result.commit}; no later change affects it"
        is_flaky = result.outcome == "passed" and result.failures
        return f"{result.outcome} {source}" + (f" (at attempt {result.failures + 1})" if is_flaky else "")

    def _is_outdated(self, part, result, digests):
        return part in self.affected_by(changed_between(result.digests, digests))

    def _collect(self):
        listing = self._folder / "modules.json"
        command = [*PYTEST, "-q", "--collect-only", f"--list-parts={listing}"]
        collection = subprocess.run(command, cwd=self._root, capture_output=True, text=True)
        if collection.returncode:
            sys.exit(f"{collection.stdout}{collection.stderr}\ncannot collect the tests; fix the error above")
        return json.loads(listing.read_text())

    def _load(self, part):
        path = self._folder / f"{part}.json"
        return Result(**json.loads(path.read_text())) if path.exists() else None

    def _save(self, part, result):
        draft = self._folder / f"{part}.draft"
        draft.write_text(json.dumps(asdict(result)))
        draft.replace(draft.with_suffix(".json"))
