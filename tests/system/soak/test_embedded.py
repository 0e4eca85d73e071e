"""Soak tests of the embedded broker, with many seeds and many messages."""

from __future__ import annotations

import pytest

from tests.integrations.proving.test_prove import BROKEN, prove
from tests.system.soak.checks import (
    RecordProperty,
    assert_backlog_needs_bounded_memory,
    record_counters,
)

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("seed", range(1, 21))
def test_twenty_thousand_messages_survive_process_kills(seed: int, record_property: RecordProperty) -> None:
    code, counters = prove(
        *("--messages", "20000", "--kill-every", "0.5", "--seed", str(seed), "--deadline", "120"), timeout=1800
    )
    record_counters(record_property, counters)

    assert code == 0, counters
    assert counters["committed"] == counters["effects"] == 19_000
    assert counters["kills"] > 100


@pytest.mark.parametrize("seed", range(1, 11))
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_detected_with_every_seed(
    rule: str, counter: str, seed: int, record_property: RecordProperty
) -> None:
    code, counters = prove("--break", rule, "--messages", "1000", "--deadline", "8", "--seed", str(seed), timeout=300)
    record_counters(record_property, counters)

    assert code == 1
    assert counters[counter] > 0


def test_a_backlog_of_a_million_messages_needs_bounded_memory(record_property: RecordProperty) -> None:
    """Its rates are not checked: `python -m benchmarks.million` reports them."""
    assert_backlog_needs_bounded_memory("embedded", record_property)
