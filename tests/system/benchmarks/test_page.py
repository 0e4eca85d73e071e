"""The page says what the results say.  Nothing is measured here, and no time is judged."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest
from benchmarks import page
from benchmarks.figures import Figures
from benchmarks.measuring import Reading
from benchmarks.results import Result, Results

BROKERS = ("embedded", "Kafka", "RabbitMQ", "Redis", "NATS", "PostgreSQL")


def written(folder: Path, **parts: Figures) -> str:
    """Keep the figures as a run does, and return the page that is written from the files."""
    for part, figures in parts.items():
        result = Result("2026-01-01", "a machine", "3.13.0", "A method.", dict(figures), figures.absent)
        result.save(folder / f"{part}.json")
    return page.write(Results.read(folder), folder).read_text("utf-8")


def verdict(text: str, bar: str) -> str:
    (row,) = (line for line in text.splitlines() if line.startswith(f"| {bar}"))
    return row.split("|")[-2].strip()


def published(ours: list[float], bare: list[float]) -> Figures:
    return Figures({"publish: reliamq": ours, "publish: bare": bare})


def backlogs(**reached: int) -> Figures:
    flat = {f"{what}, {size}": 50.0 for what in ("publish", "consume", "MiB") for size in ("small", "large")}
    of = {broker: {**flat, "backlog": reached.get(broker, 1_000_000)} for broker in BROKERS}
    return Figures({f"{broker}: {label}": [value] for broker in BROKERS for label, value in of[broker].items()})


def test_a_bar_is_judged_by_the_median_of_the_ratios_within_rounds(tmp_path: Path) -> None:
    fast = published([200], [100])
    behind_in_two_rounds = published([10, 300, 200], [11, 301, 100])

    text = written(tmp_path, kafka=behind_in_two_rounds, rabbitmq=fast, redis=fast)

    assert verdict(text, "publish vs. bare client") == "**not met**: Kafka"


def test_a_bar_holds_only_when_all_its_parts_are_there_and_earlier_parts_stay(tmp_path: Path) -> None:
    fast = published([200], [100])

    assert verdict(written(tmp_path, kafka=fast, redis=fast), "publish vs. bare client") == "not measured in full"
    assert verdict(written(tmp_path, rabbitmq=fast), "publish vs. bare client") == "met"


def test_a_backlog_that_stayed_below_a_million_does_not_count_as_one(tmp_path: Path) -> None:
    assert verdict(written(tmp_path, million=backlogs()), "memory") == "met"
    assert verdict(written(tmp_path, million=backlogs(NATS=400_000)), "memory") == "not measured in full"


@pytest.mark.anyio
async def test_a_peer_that_fails_is_named_with_the_cause_and_has_no_figure(tmp_path: Path) -> None:
    figures = Figures({"tasks: reliamq": [100.0], "tasks: Celery": [50.0]})

    async def fail() -> Reading:
        raise ConnectionError("refused")

    await figures.take("tasks", "Celery", fail)

    text = " ".join(written(tmp_path, tasks=figures).split())
    assert "Celery did not run in the part `tasks`: ConnectionError: refused." in text
    assert "Celery: 2" not in text
    with pytest.raises(ConnectionError):
        await figures.take("tasks", "reliamq", fail)


def test_the_prose_fits_a_terminal_and_the_plot_is_well_formed(tmp_path: Path) -> None:
    text = written(tmp_path, kafka=published([200, 300], [100, 100]), million=backlogs())

    assert [line for line in text.splitlines() if len(line) > 100 and line[0] != "|"] == []
    assert ElementTree.parse(tmp_path / page.PICTURE).getroot().tag.endswith("svg")  # noqa: S314  # our own file
