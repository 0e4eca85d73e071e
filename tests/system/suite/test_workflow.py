"""The GitHub Actions workflow is valid, and it and CONTRIBUTING.md list every part of `make test-full`."""

import re
import subprocess

import pytest
import yaml

from tests import ROOT
from tests.support.installing import program
from tests.support.selection import PARTS

WORKFLOW = ROOT / ".github" / "workflows" / "tests.yml"


@pytest.mark.full
def test_actionlint_accepts_the_workflow():
    result = subprocess.run([program("actionlint", "actionlint"), WORKFLOW], capture_output=True, text=True)

    assert result.returncode == 0, result.stdout + result.stderr


def test_the_workflow_runs_every_part():
    jobs = yaml.safe_load(WORKFLOW.read_text())["jobs"]

    assert jobs["test-full"]["strategy"]["matrix"]["part"] == list(PARTS)


def test_the_contributor_guide_describes_every_part():
    guide = (ROOT / "CONTRIBUTING.md").read_text("utf-8")

    assert [part for part in PARTS if f"\n| `{part}` |" not in guide] == []


def test_the_nightly_job_outlasts_the_longest_part():
    jobs = yaml.safe_load(WORKFLOW.read_text())["jobs"]
    (minutes,) = re.findall(r"The longest part.* up to (\d+) minutes", (ROOT / "CONTRIBUTING.md").read_text("utf-8"))

    assert jobs["test-full"]["timeout-minutes"] >= 1.5 * int(minutes)
