"""The page and the README report the stored results. These tests measure nothing."""

from __future__ import annotations

import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest
from benchmarks import page, readme, summary
from benchmarks.figures import Figures
from benchmarks.job.contestants import ASYNCPG, ON_POSTGRESQL, PGQUEUER, SESSIONS
from benchmarks.job.workload import LATENCY, REPEATED_TURNS, THROUGHPUT
from benchmarks.measuring import Reading
from benchmarks.parts import PARTS
from benchmarks.results import Result, Results

from tests import ROOT

RUN = "2026-01-01 10:00:00"


def store(folder: Path, part: str, figures: Figures, *, run: str = RUN, failure: str = "") -> None:
    Result.of(run, figures, failure=failure).save(folder / f"{part}.json")


def write_page(folder: Path) -> str:
    return page.write(Results.read(folder), folder).read_text("utf-8")


def first_row(text: str, name: str) -> list[str]:
    line = next(line for line in text.splitlines() if line.startswith(f"| {name} |"))
    return [cell.strip() for cell in line.split("|")[2:-1]]


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def job_figures() -> Figures:
    return Figures(
        {
            f"{THROUGHPUT}: {ASYNCPG.name}": [100, 300, 200],
            f"{THROUGHPUT}: {PGQUEUER.name}": [200, 600, 100],
            f"{LATENCY}: {ASYNCPG.name}": [4, 6, 5],
        }
    )


def test_a_ratio_is_the_median_of_the_ratios_within_rounds(tmp_path: Path) -> None:
    store(tmp_path, "job", job_figures())

    assert first_row(write_page(tmp_path), ASYNCPG.name)[:3] == ["200 (100–300)", "0.50", "5.00"]
    assert "0.50 (0.50–2.00)" in summary.render(Results.read(tmp_path))


def test_a_part_from_a_later_run_is_named(tmp_path: Path) -> None:
    store(tmp_path, "job", job_figures())
    assert "All figures are from that run." in unwrapped(write_page(tmp_path))

    store(tmp_path, "idle", Figures(), run="2026-01-01 11:00:00")

    text = unwrapped(write_page(tmp_path))
    assert "repeated in a later run: `idle` (2026-01-01 11:00:00 UTC)" in text
    assert "All figures are from that run." not in text


def test_failures_are_reported_instead_of_figures(tmp_path: Path) -> None:
    figures = job_figures()
    figures.absent[ASYNCPG.name] = "1 duplicated"
    figures.add(f"{REPEATED_TURNS}: {PGQUEUER.name}", 1)
    store(tmp_path, "job", figures)
    store(tmp_path, "kafka", Figures(), failure="it did not finish within 9 s")

    text = write_page(tmp_path)

    assert first_row(text, ASYNCPG.name)[:3] == ["–", "–", "–"]
    assert f"{ASYNCPG.name} has no figures: 1 duplicated." in unwrapped(text)
    assert "pgqueuer failed one turn, and repeated it." in unwrapped(text)
    assert "The part `kafka` has no figures: it did not finish within 9 s." in unwrapped(text)


@pytest.mark.anyio
async def test_a_peer_that_fails_is_named_with_the_cause_and_has_no_figure(tmp_path: Path) -> None:
    figures = Figures({"tasks: reliamq": [100.0], "tasks: Celery": [50.0]})

    async def fail() -> Reading:
        raise ConnectionError("refused")

    await figures.take("tasks", "Celery", fail)
    store(tmp_path, "tasks", figures)

    text = write_page(tmp_path)
    assert "Celery has no figures: ConnectionError: refused." in unwrapped(text)
    assert first_row(text, "Celery") == ["–"]
    with pytest.raises(ConnectionError):
        await figures.take("tasks", "reliamq", fail)


def test_the_prose_fits_a_terminal_and_the_chart_names_every_contestant(tmp_path: Path) -> None:
    for part in PARTS:
        store(tmp_path, part, job_figures())

    text = write_page(tmp_path)

    assert [line for line in text.splitlines() if len(line) > 100 and line[0] != "|"] == []
    chart = ElementTree.parse(tmp_path / page.PICTURE).getroot()  # noqa: S314  # our own file
    assert set(chart.itertext()) >= {contestant.name for contestant in ON_POSTGRESQL}


def test_the_readme_changes_only_between_its_markers(tmp_path: Path) -> None:
    file = Path(shutil.copy(ROOT / "README.md", tmp_path))
    original = file.read_text("utf-8")
    store(tmp_path, "job", job_figures())

    readme.update(Results.read(tmp_path), file)

    updated = file.read_text("utf-8")
    assert first_row(updated, ASYNCPG.name) == ["200", "5.00"]
    assert first_row(updated, SESSIONS.name) == ["–", "–"]
    assert updated.partition(readme.START)[0] == original.partition(readme.START)[0]
    assert updated.partition(readme.END)[2] == original.partition(readme.END)[2]
