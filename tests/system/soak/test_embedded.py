"""Soak tests of the embedded broker, with many seeds and many messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest
from benchmarks import million

from tests.integrations.proving.test_prove import BROKEN, prove

pytestmark = pytest.mark.soak

Note = Callable[[str, object], None]
"""The type of pytest's `record_property`. The summary table shows the recorded values."""
NOTED = ("effects", "lost", "doubled", "reordered", "phantom", "redelivered", "kills", "broker_kills")


def note(record_property: Note, counters: Mapping[str, object]) -> None:
    """Add the counters of a proof to the summary table."""
    for name in NOTED:
        if name in counters:
            record_property(name, counters[name])


@pytest.mark.parametrize("seed", range(1, 21))
def test_twenty_thousand_messages_survive_process_kills(seed: int, record_property: Note) -> None:
    code, counters = prove(
        *("--messages", "20000", "--kill-every", "0.5", "--seed", str(seed), "--deadline", "120"), timeout=1800
    )
    note(record_property, counters)

    assert code == 0, counters
    assert counters["committed"] == counters["effects"] == 19_000
    assert counters["kills"] > 100


@pytest.mark.parametrize("seed", range(1, 11))
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_caught_whatever_the_seed(rule: str, counter: str, seed: int, record_property: Note) -> None:
    code, counters = prove("--break", rule, "--messages", "1000", "--deadline", "8", "--seed", str(seed), timeout=300)
    note(record_property, counters)

    assert code == 1
    assert counters[counter] > 0


def test_a_backlog_of_a_million_costs_no_memory(record_property: Note) -> None:
    """Its rates are not judged: `python -m benchmarks.million` reports them."""
    judge_backlog("embedded", record_property)


def judge_backlog(broker: str, record_property: Note) -> None:
    """Let the benchmark fill a broker with a million messages, and judge the memory of its process."""
    figures = million.measure(names=[broker], drains=True)

    assert not figures.absent
    (before,), (after,) = (values for label, values in figures.items() if "MiB" in label)
    record_property("result", f"memory {before:.0f} → {after:.0f} MiB")
    assert after < before * 1.5
