"""The recorded result of each step, and the report on all of them."""

import json
from dataclasses import asdict, dataclass, field

from tests import ROOT
from tests.system.release.steps import STEPS

OUTPUT = ROOT / "build" / "release-check"
LIMIT_MINUTES = 120
COUNTS = {"orders": "orders", "lost": "lost", "duplicated": "duplicated", "out_of_order": "reordered"}
TEST_COUNTS = ("passed", "failed", "skipped")


@dataclass
class StepResult:
    """One attempt at one step.

    Attributes:
        figures: What the step has counted and measured.
        failure: Why it did not pass, or None.
    """

    step: str
    commit: str
    attempt: int = 1
    load: str = ""
    seconds: int = 0
    figures: dict[str, float | None] = field(default_factory=dict)
    failure: str | None = "it did not finish"


def read(path):
    """Return the latest attempt at each step."""
    lines = path.read_text().splitlines() if path.exists() else []
    results = [StepResult(**json.loads(line)) for line in lines]
    return {result.step: result for result in results}


def append(path, result):
    with path.open("a") as file:
        file.write(json.dumps(asdict(result)) + "\n")


def publish(path):
    """Replace a file's results with those of the commit that was checked last, if there is one."""
    if runs := list(OUTPUT.glob("*/results.jsonl")):
        path.write_text("")
        for result in read(max(runs, key=lambda run: run.stat().st_mtime)).values():
            append(path, result)


def verdict(results):
    if any(result.failure for result in results.values()) or _minutes(results) > LIMIT_MINUTES:
        return "failed"
    is_one_commit = len({result.commit for result in results.values()}) == 1
    return "passed" if is_one_commit and results.keys() >= STEPS.keys() else "incomplete"


def report(results):
    """Return the verdict and a table of all steps, in Markdown."""
    if not results:
        return "No run has been published."

    commits = ", ".join(sorted({f"`{result.commit}`" for result in results.values()}))
    headline = (
        f"Commit {commits}: **{verdict(results)}**, in {_minutes(results):.0f} of {LIMIT_MINUTES} allowed minutes."
    )
    rows = [["Step", "Result", "Load", "Counts", "Minutes"], ["---"] * 5]
    rows += [[f"`{name}`", *_describe(results.get(name))] for name in STEPS]
    return "\n".join([headline, "", *(f"| {' | '.join(row)} |" for row in rows)])


def _minutes(results):
    return sum(result.seconds for result in results.values()) / 60


def _describe(result):
    if result is None:
        return ["not run", "", "", ""]

    outcome = "**FAILED**" if result.failure else "passed"
    if result.attempt > 1:
        outcome += f" (attempt {result.attempt})"

    figures = result.figures
    if "orders" in figures:
        counts = [f"{figures[name]:,.0f} {label}" for name, label in COUNTS.items()]
    else:
        counts = [f"{figures[name]:,} {name}" for name in TEST_COUNTS if figures.get(name)]
    if figures.get("reported_lost"):
        counts.append(f"{figures['reported_lost']} direct publishes lost")
    if (seconds := figures.get("longest_wait_seconds")) is not None:
        counts.append(f"longest wait {seconds:.1f} s")
    return [outcome, result.load, ", ".join(counts), f"{result.seconds / 60:.1f}"]
