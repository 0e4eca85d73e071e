"""The hour of steady load detects slow growth, and tolerates noise. These tests measure nothing."""

import random

import pytest
from benchmarks.figures import Figures
from benchmarks.results import Result, Results
from benchmarks.steady import flatness, load, section, service
from benchmarks.steady.flatness import REFERENCE, rises

from tests.system.benchmarks.test_page import RUN


def hour(start: float, end: float, noise: float = 0) -> list[float]:
    generator = random.Random(0)
    return [start + (end - start) * minute / 60 + generator.uniform(-noise, noise) for minute in range(60)]


@pytest.mark.parametrize(
    ("metric", "start", "end", "noise"),
    [
        (flatness.MEMORY, 120, 130, 1),
        (flatness.FILES, 40, 52, 2),
        (flatness.DATABASE_CONNECTIONS, 4, 10, 1),
        (flatness.BROKER_CONNECTIONS, 30, 34, 0),
        (flatness.CPU, 20, 32, 3),
        (flatness.DATABASE_CPU, 2, 3.2, 0.3),
        (flatness.MEDIAN_LATENCY, 20, 45, 5),
        (flatness.TAIL_LATENCY, 100, 400, 60),
        (flatness.RECONCILIATION_LAG, 20, 80, 8),
    ],
)
def test_slow_growth_is_told_from_noise(metric: str, start: float, end: float, noise: float) -> None:
    timeline = {
        REFERENCE: hour(3, 3),
        f"{metric}: flat": hour(start, start, noise),
        f"{metric}: growing": hour(start, end, noise),
        f"{metric}: shrinking": hour(end, start, noise),
    }

    (rise,) = rises(timeline)

    assert rise.startswith(f"'{metric}: growing' rose")


def test_a_few_slow_minutes_are_no_growth() -> None:
    assert not list(rises({REFERENCE: hour(3, 3), f"{flatness.TAIL_LATENCY}: redis": [100] * 55 + [5000] * 5}))


def test_a_slower_machine_explains_times_but_not_memory() -> None:
    timeline = {
        REFERENCE: hour(3, 4.5),
        f"{flatness.CPU}: redis": hour(20, 30),
        f"{flatness.MEDIAN_LATENCY}: redis": hour(20, 60),
        f"{flatness.MEMORY}: redis": hour(120, 129),
    }

    assert list(rises(timeline)) == ["'Memory, MiB: redis' rose from 121 to 127, and the limit is 126"]


def test_a_faster_machine_does_not_lower_the_limits() -> None:
    assert not list(rises({REFERENCE: hour(6, 3), f"{flatness.MEDIAN_LATENCY}: redis": hour(20, 20)}))


def test_the_section_adds_up_the_processes_of_each_broker() -> None:
    figures = Figures({REFERENCE: hour(3, 3), load.BUSY: hour(60, 60)})
    for broker in load.BROKERS:
        figures |= {f"{service.ORDERS}: {broker}": hour(600, 600), f"{service.WRONG_EFFECTS}: {broker}": [0]}
    figures |= {f"{flatness.MEMORY}: redis {process}": hour(100, 106) for process in ("web-01", "worker-01")}

    _, table, _ = section.steady_load(Results(steady=Result.of(RUN, figures)))

    assert "| Orders | 36,000 | 36,000 | 36,000 | – |" in table
    assert "| Memory, MiB | – | – | 202→210 | 5 |" in table
