"""The release check passes only what has run, at its rate, on one unchanged commit."""

import sys
from dataclasses import dataclass, field

import pytest

from tests import ROOT
from tests.support.checkout import git
from tests.support.load import slowest_rate
from tests.support.parts import run_parts
from tests.system.release.check import ReleaseCheck
from tests.system.release.results import StepResult, report, verdict
from tests.system.release.steps import STEPS, Pytest, Step


@dataclass(frozen=True)
class Script(Step):
    code: str = "print('done')"
    figures: dict = field(default_factory=lambda: {"passed": 1})

    def command(self, folder):
        return [sys.executable, "-c", self.code]

    def read_figures(self, folder):
        return self.figures


def commit(clone):
    git("add", ".", root=clone)
    git("-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-mTest", root=clone)


@pytest.fixture
def clone(tmp_path):
    root = tmp_path / "clone"
    git("init", root, root=tmp_path)
    (root / "source").write_text("1")
    commit(root)
    return root


@pytest.mark.full
@pytest.mark.parametrize("name", ["source", "untracked"])
def test_a_dirty_tree_is_refused(clone, tmp_path, name):
    (clone / name).write_text("2")

    with pytest.raises(SystemExit, match=f"Commit or stash these changes:\n.. {name}"):
        ReleaseCheck(clone, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize(
    ("step", "reason"),
    [
        (Script("exit(3)"), "exited with 3"),
        (Script("import signal; signal.pause()", timeout_minutes=0.01), "did not finish within"),
        (Script(figures={"passed": 0, "skipped": 4}), "checked nothing"),
        (Script(figures={"passed": 1, "slowest_rate": 49.9}, rate=50), "only 49.9 of 50"),
        (Script(rate=50), "only 0 of 50"),
    ],
)
def test_a_failed_step_is_recorded_and_the_next_one_runs(clone, tmp_path, step, reason):
    check = ReleaseCheck(clone, tmp_path)
    steps = {"first": step, "second": Script()}

    assert run_parts("release-check", steps, lambda name: check.run(name, steps[name])) == ["first"]

    assert reason in check.results()["first"].failure
    assert [log.read_text() for log in tmp_path.glob("*/second.1/output.txt")] == ["done\n"]


@pytest.mark.full
def test_an_edit_fails_the_step_and_ends_the_check_even_if_it_was_undone(clone, tmp_path):
    check = ReleaseCheck(clone, tmp_path)

    assert "has changed" in check.run("first", Script("open('source', 'w').write('1')"))
    assert "has changed" in check.run("second", Script())
    assert list(check.results()) == ["first"]


@pytest.mark.full
def test_a_repeated_step_is_marked_and_counts_only_for_its_commit(clone, tmp_path):
    for step in (Script("exit(1)"), Script()):
        ReleaseCheck(clone, tmp_path).run("upgrade", step)
    assert "| `upgrade` | passed (attempt 2) |" in report(ReleaseCheck(clone, tmp_path).results())

    commit(clone)
    assert ReleaseCheck(clone, tmp_path).results() == {}


@pytest.mark.full
def test_the_figures_of_pytest_are_recorded(clone, tmp_path):
    test = tmp_path / "test_rate.py"
    test.write_text("def test(record_testsuite_property): record_testsuite_property('slowest_rate', 54.5)")
    check = ReleaseCheck(clone, tmp_path)

    assert check.run("step", Pytest((str(test),), rate=50)) is None
    assert check.results()["step"].load == "54.5 orders/s"


def test_the_check_passes_only_with_every_step_on_one_commit_within_the_limit():
    others = {name: StepResult(name, "a", failure=None) for name in STEPS if name != "oldest"}

    assert verdict(others | {"oldest": StepResult("oldest", "a", failure=None)}) == "passed"
    assert verdict(others | {"oldest": StepResult("oldest", "b", failure=None)}) == "incomplete"
    assert verdict(others | {"oldest": StepResult("oldest", "a", failure=None, seconds=7201)}) == "failed"
    assert verdict(others | {"oldest": StepResult("oldest", "a")}) == "failed"
    assert verdict(others) == verdict({}) == "incomplete"
    assert "| `oldest` | not run |" in report(others)


def test_a_burst_does_not_make_up_for_a_stall():
    steady = [number / 50 for number in range(90 * 50)]
    stalled = [60 if 45 <= at < 60 else at for at in steady]

    assert slowest_rate(steady, 0, 90) == 50
    assert slowest_rate(stalled, 0, 90) == 25
    assert slowest_rate(steady[1:], 0, 90) == 49.9


def test_the_report_has_the_longest_wait():
    result = StepResult("scale-redis", "a", figures={"passed": 1, "longest_wait_seconds": 2.54}, failure=None)

    assert "| 1 passed, longest wait 2.5 s |" in report({"scale-redis": result})


def test_the_contributor_guide_describes_every_step():
    _, _, section = (ROOT / "CONTRIBUTING.md").read_text("utf-8").partition("## Releases")

    assert [name for name in STEPS if f"\n| `{name.partition('-')[0]}" not in section] == []
