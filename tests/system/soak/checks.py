"""The checks that the soak tests of several brokers share."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from benchmarks import million

from tests.integrations.proving.test_prove import prove
from tests.integrations.proving.test_prove_cluster import NO_VIOLATIONS

RecordProperty = Callable[[str, object], None]
"""The type of pytest's `record_property`, whose values appear in the summary table."""
COUNTERS = ("effects", "lost", "doubled", "reordered", "phantom", "redelivered", "kills", "broker_kills")


def record_counters(record_property: RecordProperty, counters: Mapping[str, object]) -> None:
    for name in COUNTERS:
        if name in counters:
            record_property(name, counters[name])


def assert_survives_kills(
    url: str, kill_command: str, seed: int, record_property: RecordProperty, *, interval: int = 5, min_kills: int = 8
) -> None:
    """Run a proof that kills a process every five seconds, and a broker every `interval` seconds."""
    code, counters = prove(
        *("--broker", url, "--messages", "20000", "--seed", str(seed), "--kill-every", "5"),
        *("--kill-broker", kill_command, "--kill-broker-every", str(interval), "--deadline", "600"),
        timeout=3600,
    )
    record_counters(record_property, counters)

    assert {name: counters[name] for name in NO_VIOLATIONS} == NO_VIOLATIONS, counters
    assert code == 0, counters
    assert counters["confirmed"] == counters["committed"] == counters["effects"] == 19_000, counters
    assert counters["broker_kills"] >= 3, counters
    assert counters["kills"] >= min_kills, counters


def assert_detects_broken_rule(url: str, rule: str, counter: str, seed: int, record_property: RecordProperty) -> None:
    code, counters = prove(
        "--broker", url, "--break", rule, "--messages", "1000", "--deadline", "20", "--seed", str(seed), timeout=600
    )
    record_counters(record_property, counters)

    assert code == 1, counters
    assert counters[counter] > 0, counters


def assert_backlog_needs_bounded_memory(broker: str, record_property: RecordProperty) -> None:
    """Let the benchmark fill a broker with a million messages, and check the memory of its process."""
    figures = million.measure(names=[broker], drains=True)
    assert not figures.absent, figures.absent

    (before,), (after,) = (values for label, values in figures.items() if "MiB" in label)
    result = f"memory {before:.0f} → {after:.0f} MiB"
    record_property("result", result)
    assert after < before * 1.5, result
