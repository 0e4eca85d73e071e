"""The pages and the README report the stored results. These tests measure nothing."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from benchmarks import page, readme, summary
from benchmarks.deploy import measurements as deploy
from benchmarks.figures import Figures, estimate
from benchmarks.job import workload
from benchmarks.job.broker_section import COMPARISON
from benchmarks.job.contestants import (
    ASYNCPG,
    DRAMATIQ,
    GROUPS,
    ON_POSTGRESQL,
    PAIRS,
    PGQUEUER,
    SYNC,
    Contestant,
    on_broker,
)
from benchmarks.job.workload import LATENCIES, REPEATED_TURNS, THROUGHPUT
from benchmarks.measuring import Reading
from benchmarks.ordinary import measurements as ordinary
from benchmarks.parts import PARTS
from benchmarks.results import NotPublishable, Result, Results, Run
from benchmarks.scale import system

from tests import ROOT

RUN = Run("2026-01-01 10:00:00", "a machine", busy_percent=1, commit="0123abcd")


@pytest.fixture(autouse=True)
def pages(tmp_path: Path) -> None:
    page.copy_pages(tmp_path)


def store(folder: Path, part: str, figures: Figures, *, run: Run = RUN, failure: str = "") -> None:
    Result.of(run, figures, failure=failure).save(folder / f"{part}.json")


def publish(folder: Path, group: str) -> str:
    """Return the text of the page, from the heading of the group's section."""
    (section,) = (section for section in page.SECTIONS if section.group == group)
    return page.publish(section, Results.read(folder), folder).read_text("utf-8").partition(section.heading)[2]


def cells_after(text: str, *first_cells: str) -> list[str]:
    """Return the other cells of the first row that starts with these."""
    start = f"| {' | '.join(first_cells)} |"
    line = next(line for line in text.splitlines() if line.startswith(start))
    return [cell.strip() for cell in line.removeprefix(start).split("|")[:-1]]


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def ones(contestants: Iterable[Contestant]) -> Figures:
    return Figures({contestant.label(metric): [1] * 5 for contestant in contestants for metric in summary.METRICS})


def job_figures() -> Figures:
    figures = ones(ON_POSTGRESQL)
    figures[ASYNCPG.label(THROUGHPUT)] = [100, 400, 200, 200, 200]
    figures[PGQUEUER.label(THROUGHPUT)] = [200, 800, 800, 400, 200]
    figures.samples[ASYNCPG.label(LATENCIES)] = [[7.0] * 20] * 4 + [[7.0] * 18 + [80, 90]]
    return figures


def store_comparison(folder: Path) -> None:
    """Store results in which Dramatiq is twice as fast as reliamq on Redis, and loses orders."""
    for broker in PAIRS:
        store(folder, f"comparison-{broker}", ones(on_broker(broker)))

    figures = ones(on_broker("redis"))
    figures[DRAMATIQ.label("concurrency")] = [8]
    for contestant, rate, latency, counts in ((SYNC, 200, 9, (2500, 0, 0, 0)), (DRAMATIQ, 400, 5, (2100, 14, 0, 31))):
        figures[contestant.label(THROUGHPUT)] = [rate] * 5
        figures.samples[contestant.label(LATENCIES)] = [[latency]] * 5
        for metric, count in zip((workload.ORDERS, *workload.DEFECTS), counts, strict=True):
            figures.add(contestant.with_kills().label(metric), count)
    store(folder, "comparison-redis", figures)


def test_a_ratio_is_the_quotient_of_the_printed_rates(tmp_path: Path) -> None:
    store(tmp_path, "job", job_figures())

    text = publish(tmp_path, "job")

    assert cells_after(text, "asyncpg", "reliamq") == ["200", "0.50 (0.27–0.92)", "7.00", "80.0"]
    assert cells_after(text, "asyncpg", "pgqueuer")[0] == "400"
    assert "0.50 (0.27–0.92)" in summary.render(Results.read(tmp_path))


def test_a_difference_is_unresolved_until_it_has_enough_rounds() -> None:
    assert estimate([1.21]) == "≈1.21"
    assert estimate([1, 1.21] * 2) == "≈1.10 (0.92–1.31)"
    assert estimate([1, 1.21] * 10) == "1.10 (1.05–1.15)"


def test_the_comparison_and_the_readme_show_a_peer_that_wins(tmp_path: Path) -> None:
    store_comparison(tmp_path)

    text = publish(tmp_path, "comparison")

    block = (tmp_path / "README.md").read_text("utf-8").partition(readme.START)[2]
    assert cells_after(text, "Redis", "Dramatiq (8)") == ["400", "0.50 (0.50–0.50)", "5.00/5.00", "14/0/31 of 2,100"]
    assert cells_after(block, "Redis", "Dramatiq") == ["0.50 (0.50–0.50)", "9.00 / 5.00", "0/0/0", "14/0/31"]
    assert cells_after(block, "Redis", "Celery")[-1] == "–/–/–"
    assert "2,100 to 2,500 orders" in unwrapped(block)
    assert "at commit 0123abcd on 2026-01-01, on a machine" in unwrapped(block)


def test_one_broker_can_be_repeated(tmp_path: Path) -> None:
    store_comparison(tmp_path)
    store(tmp_path, "comparison-kafka", Figures(), failure="the run was interrupted")
    assert COMPARISON.missing_parts(Results.read(tmp_path)) == ["comparison-kafka"]

    store(tmp_path, "comparison-kafka", ones(on_broker("kafka")), run=replace(RUN, commit="4567abcd"))

    assert "commit 0123abcd on 2026-01-01 and at commit 4567abcd" in unwrapped(publish(tmp_path, "comparison"))


@pytest.mark.parametrize(
    ("group", "name", "start", "end"),
    [
        ("comparison", "README.md", readme.START, readme.END),
        ("comparison", COMPARISON.page, "## Measurements", "## An ordinary day"),
        ("job", page.MAIN_JOB.page, "## The main job", "## The production profile"),
    ],
)
def test_a_part_changes_only_its_own_text(tmp_path: Path, group: str, name: str, start: str, end: str) -> None:
    store_comparison(tmp_path)
    store(tmp_path, "job", job_figures())

    publish(tmp_path, group)

    original, updated = ((folder / name).read_text("utf-8") for folder in (ROOT, tmp_path))
    assert RUN.commit in updated
    assert updated.partition(start)[0] == original.partition(start)[0]
    assert updated.partition(end)[2] == original.partition(end)[2]


def test_the_ordinary_day_divides_our_cpu_time_by_that_of_each_library(tmp_path: Path) -> None:
    cpu = {f"{ordinary.PYTHON_CPU}: reliamq": [3, 12], f"{ordinary.PYTHON_CPU}: FastStream": [2, 8]}
    store(tmp_path, "ordinary-kafka", Figures(cpu))

    assert cells_after(publish(tmp_path, "ordinary"), "Kafka", "FastStream")[:2] == ["4.00", "1.50"]


def test_a_deploy_is_compared_with_the_last_release(tmp_path: Path) -> None:
    figures = Figures()
    for name, restarts, latencies, round_trips in (
        ("reliamq", [4, 5, 9], [10.0] * 199 + [300], 100),
        ("last release", [20, 25, 30], [10.0] * 100 + [200] * 100, 400),
    ):
        figures |= {f"{deploy.RESTART}: {name}": restarts, f"{deploy.ROUND_TRIPS}: {name}": [round_trips]}
        figures.samples[f"{deploy.LATENCIES}: {name}"] = [latencies]
    store(tmp_path, "deploy-kafka", figures)

    times, _, round_trips = publish(tmp_path, "deploy").partition(deploy.ROUND_TRIPS)

    assert cells_after(times, "Kafka", "reliamq")[:5] == ["5.00", "0.20", "– / –", "10.0 / 10.0 / 300", "0.050"]
    assert cells_after(round_trips, "Kafka", "reliamq")[:2] == ["100", "0.25"]
    assert cells_after(times, "Redis", "reliamq")[:2] == ["–", "–"]


def test_a_violation_is_reported_beside_the_figures(tmp_path: Path) -> None:
    figures = Figures({f"{system.FAILED_REQUESTS}: backlog": [2]}, violations=["2 requests failed"])
    store(tmp_path, "system-redis", figures)

    text = publish(tmp_path, "system")

    assert cells_after(text, "Redis, 100 topics", "backlog")[1] == "2"
    assert "The part `system-redis` failed a check: 2 requests failed." in unwrapped(text)


@pytest.mark.parametrize(
    ("figures", "run", "reason"),
    [
        (Figures({"rate: sync": [1] * 4}), RUN, "'rate: sync' in the part `comparison-redis` has 4 of"),
        (Figures(ones([SYNC]), samples={"latencies: sync": [[1] * 9]}), RUN, "has 1 of the required 5 rounds"),
        (ones([SYNC]), replace(RUN, is_modified=True), "src differed from the run's commit"),
        (ones([SYNC]), replace(RUN, busy_percent=60), "not idle at the start: other processes used 60 %"),
        (Figures(), RUN, "the part `comparison-redis` has no figures"),
    ],
)
def test_unreliable_results_are_not_published(tmp_path: Path, figures: Figures, run: Run, reason: str) -> None:
    store_comparison(tmp_path)
    store(tmp_path, "comparison-redis", figures, run=run)

    with pytest.raises(NotPublishable, match=reason):
        publish(tmp_path, "comparison")

    for name in ("README.md", COMPARISON.page):
        assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()


@pytest.mark.full
@pytest.mark.parametrize(("name", "is_modified"), [("src/old.py", True), ("src/new.py", True), ("README.md", False)])
def test_only_changes_in_src_mark_a_run_as_modified(tmp_path: Path, name: str, is_modified: bool) -> None:
    git = [shutil.which("git") or "git", "-C", tmp_path]
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "old.py").touch()
    for command in (["init", "--quiet"], ["add", "."]):
        subprocess.run([*git, *command], check=True)
    run = replace(RUN, commit=subprocess.check_output([*git, "write-tree"], text=True).strip())

    (tmp_path / name).write_text("changed")

    assert run.compared_with(tmp_path).is_modified == is_modified


def test_failures_are_reported_instead_of_figures(tmp_path: Path) -> None:
    figures = job_figures()
    figures[ASYNCPG.label(THROUGHPUT)] = [100, 300]
    figures.absent[ASYNCPG.name] = "1 duplicated"
    figures.add(PGQUEUER.label(REPEATED_TURNS), 1)
    store(tmp_path, "job", figures)

    text = publish(tmp_path, "job")

    assert cells_after(text, "asyncpg", "reliamq") == ["–"] * 4
    assert "`asyncpg` has no figures: 1 duplicated." in unwrapped(text)
    assert "`pgqueuer` failed one turn, and repeated it." in unwrapped(text)


@pytest.mark.anyio
async def test_a_failure_is_recorded_for_a_peer_and_raised_for_reliamq() -> None:
    figures = Figures()

    async def fail() -> Reading:
        raise ConnectionError("refused")

    await figures.take("consume", "FastStream", fail)

    assert figures.absent == {"FastStream": "ConnectionError: refused"}
    with pytest.raises(ConnectionError):
        await figures.take("consume", "reliamq", fail)


def test_the_prose_fits_a_terminal_and_the_chart_names_every_group(tmp_path: Path) -> None:
    for part in PARTS:
        store(tmp_path, part, job_figures())

    publish(tmp_path, "job")
    text = "\n".join(block for section in page.SECTIONS for block in section(Results.read(tmp_path)))

    assert [line for line in text.splitlines() if len(line) > 100 and line[0] != "|"] == []
    chart = ElementTree.parse(tmp_path / "docs" / page.PICTURE).getroot()  # noqa: S314  # our own file
    assert set(chart.itertext()) >= {"7.00 / 80.0", *(group.title for group in GROUPS)}
