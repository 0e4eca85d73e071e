"""The page and the README report the stored results. These tests measure nothing."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from benchmarks import page, readme, summary
from benchmarks.figures import Figures
from benchmarks.job import workload
from benchmarks.job.contestants import ASYNCPG, GROUPS, ON_OTHER_BROKERS, ON_POSTGRESQL, PGQUEUER
from benchmarks.job.workload import CONNECTIONS, CPU, IDLE_LATENCY, LATENCIES, REPEATED_TURNS, THROUGHPUT
from benchmarks.measuring import Reading
from benchmarks.parts import BROKERS, PARTS
from benchmarks.results import NotPublishable, Result, Results, Run
from benchmarks.scale import idle, system

from tests import ROOT

RUN = Run("2026-01-01 10:00:00", "a machine", busy_percent=1)
PHASE_METRICS = {
    "full": (THROUGHPUT, workload.TOTAL_CPU, workload.COMMITS, *CPU.values(), *CONNECTIONS.values()),
    "idle": (IDLE_LATENCY,),
    "key": (workload.ONE_KEY_THROUGHPUT,),
    "rate": (),
}


def store(folder: Path, part: str, figures: Figures, *, run: Run = RUN, failure: str = "") -> None:
    Result.of(run, figures, failure=failure).save(folder / f"{part}.json")


def write_page(folder: Path) -> str:
    return page.write(Results.read(folder), folder).read_text("utf-8")


def cells_after(text: str, *first_cells: str) -> list[str]:
    """Return the other cells of the first row that starts with these."""
    start = f"| {' | '.join(first_cells)} |"
    line = next(line for line in text.splitlines() if line.startswith(start))
    return [cell.strip() for cell in line.removeprefix(start).split("|")[:-1]]


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def job_figures(contestants: tuple = ON_POSTGRESQL) -> Figures:
    """Return five rounds of ones for the phases of each contestant, and some distinct values on asyncpg."""
    figures = Figures()
    for contestant in contestants:
        figures |= {contestant.label(metric): [1] * 5 for phase in contestant.phases for metric in PHASE_METRICS[phase]}

    figures[ASYNCPG.label(THROUGHPUT)] = [100, 300, 200, 200, 250]
    figures[PGQUEUER.label(THROUGHPUT)] = [200, 600, 100, 400, 125]
    figures[ASYNCPG.label(IDLE_LATENCY)] = [4, 6, 5, 5, 5]
    figures.samples[ASYNCPG.label(LATENCIES)] = [[7.0] * 20] * 4 + [[7.0] * 18 + [80, 90]]
    return figures


def test_ratios_are_taken_within_rounds_and_percentiles_over_all_rounds(tmp_path: Path) -> None:
    store(tmp_path, "job", job_figures())

    cells = cells_after(write_page(tmp_path), "asyncpg", "reliamq")
    assert cells == ["200 (100–300)", "0.50 (0.50–2.00)", "7.00", "80.0", "5.00"]
    assert "0.50 (0.50–2.00)" in summary.render(Results.read(tmp_path))


def test_one_run_measures_every_ratio_of_the_summary(tmp_path: Path) -> None:
    for part in PARTS:
        store(tmp_path, part, job_figures(ON_OTHER_BROKERS if part in BROKERS else ON_POSTGRESQL))

    assert len(summary.render(Results.read(tmp_path)).splitlines()) == len(summary.RATIOS)


def test_a_section_on_scale_is_rewritten_once_all_its_parts_have_finished(tmp_path: Path) -> None:
    store(tmp_path, "job", job_figures())
    store(tmp_path, "neighbors", Figures())
    original = write_page(tmp_path)
    figures = Figures({f"{idle.CPU}: reliamq": [3], f"{idle.CPU}: last release": [20]})
    later = replace(RUN, started="2026-02-02 10:00:00")

    for broker in idle.PEERS:
        assert (tmp_path / page.PAGE).read_text("utf-8") == original
        store(tmp_path, f"idle-{broker}", figures, run=later)
        page.update_scale(Results.read(tmp_path).only(PARTS.keys() - {"job", "neighbors"}), tmp_path)

    text = (tmp_path / page.PAGE).read_text("utf-8")
    assert cells_after(text, "Kafka", "reliamq")[:2] == ["3.00", "0.15"]
    assert "`make bench PARTS=idle` on 2026-02-02" in unwrapped(text)
    assert "`make bench` on 2026-01-01" in unwrapped(text)
    assert text == write_page(tmp_path)


def test_a_section_on_scale_is_not_published_from_a_busy_machine(tmp_path: Path) -> None:
    store(tmp_path, "job", job_figures())
    store(tmp_path, "fairness", Figures(), run=replace(RUN, busy_percent=60))

    for publish in (page.write, page.update_scale):
        with pytest.raises(NotPublishable, match="not idle"):
            publish(Results.read(tmp_path), tmp_path)


def test_a_violation_is_reported_beside_the_figures(tmp_path: Path) -> None:
    figures = Figures({f"{system.FAILED_REQUESTS}: backlog": [2]}, violations=["2 requests failed"])
    store(tmp_path, "job", job_figures())
    store(tmp_path, "system-redis", figures)

    text = write_page(tmp_path)

    assert cells_after(text, "Redis, 100 topics", "backlog")[1] == "2"
    assert "The part `system-redis` failed a check: 2 requests failed." in unwrapped(text)


@pytest.mark.parametrize(
    ("part", "figures", "run", "reason"),
    [
        ("switches", Figures({"rate: session": [1] * 4}), RUN, "'rate: session' in the part `switches` has 4 of"),
        ("switches", Figures(samples={"latencies: session": [[1] * 9]}), RUN, "has 1 of the required 5 rounds"),
        ("switches", Figures(), replace(RUN, started="2026-01-01 11:00:00"), "from different runs"),
        ("job", job_figures(), replace(RUN, busy_percent=60), "not idle at the start: other processes used 60 %"),
        ("job", Figures(), RUN, "the part `job` has no figures"),
    ],
)
def test_unreliable_results_are_not_published(
    tmp_path: Path, part: str, figures: Figures, run: Run, reason: str
) -> None:
    file = Path(shutil.copy(ROOT / "README.md", tmp_path))
    store(tmp_path, "job", job_figures())
    store(tmp_path, part, figures, run=run)

    with pytest.raises(NotPublishable, match=reason):
        write_page(tmp_path)
    with pytest.raises(NotPublishable, match=reason):
        readme.update(Results.read(tmp_path), file)

    assert not (tmp_path / page.PAGE).exists()
    assert file.read_bytes() == (ROOT / "README.md").read_bytes()


def test_failures_are_reported_instead_of_figures(tmp_path: Path) -> None:
    figures = job_figures()
    figures[ASYNCPG.label(THROUGHPUT)] = [100, 300]
    figures.absent[ASYNCPG.name] = "1 duplicated"
    figures.add(PGQUEUER.label(REPEATED_TURNS), 1)
    store(tmp_path, "job", figures)
    store(tmp_path, "kafka", Figures(), failure="it did not finish within 9 s")

    text = write_page(tmp_path)

    assert cells_after(text, "asyncpg", "reliamq") == ["–"] * 5
    assert "`asyncpg` has no figures: 1 duplicated." in unwrapped(text)
    assert "`pgqueuer` failed one turn, and repeated it." in unwrapped(text)
    assert "The part `kafka` has no figures: it did not finish within 9 s." in unwrapped(text)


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

    text = write_page(tmp_path)

    assert [line for line in text.splitlines() if len(line) > 100 and line[0] != "|"] == []
    chart = ElementTree.parse(tmp_path / page.PICTURE).getroot()  # noqa: S314  # our own file
    assert set(chart.itertext()) >= {"7.00 / 80.0", *(group.title for group in GROUPS)}


def test_the_readme_changes_only_between_its_markers(tmp_path: Path) -> None:
    file = Path(shutil.copy(ROOT / "README.md", tmp_path))
    original = file.read_text("utf-8")
    store(tmp_path, "job", job_figures())

    readme.update(Results.read(tmp_path), file)

    updated = file.read_text("utf-8")
    assert cells_after(updated, "asyncpg", "reliamq") == ["200", "7.00", "80.0"]
    assert updated.partition(readme.START)[0] == original.partition(readme.START)[0]
    assert updated.partition(readme.END)[2] == original.partition(readme.END)[2]
