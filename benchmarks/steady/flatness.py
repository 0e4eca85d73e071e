"""Decides whether a timeline is flat. It compares the medians of its first and its last third, and so ignores spikes.

A timeline has one value per window for each label. A label is `METRIC: SUBJECT`, or `REFERENCE`.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.figures import rounded

Timeline = Mapping[str, Sequence[float]]

MEMORY = "Memory, MiB"
FILES = "File descriptors"
DATABASE_CONNECTIONS = "Database connections"
BROKER_CONNECTIONS = "Broker connections"
CPU = "CPU per order, ms"
DATABASE_CPU = "PostgreSQL CPU per order, ms"
MEDIAN_LATENCY = "p50, ms"
TAIL_LATENCY = "p99, ms"
RECONCILIATION_LAG = "Reconciliation lag, s"
REFERENCE = "CPU of a fixed computation, ms"
"""Shows how the speed of the machine has changed."""


@dataclass(frozen=True)
class Tolerance:
    """By how much a metric may rise.

    Attributes:
        amount: In the metric's unit.
        percent: Relative to its first value.
        slowdown_power: The power of the machine's slowdown by which the limit is multiplied. It is 2 for latency,
            because a slower machine is also busier, which lengthens its queues.
    """

    amount: float = 0
    percent: float = 0
    slowdown_power: int = 0

    def limit(self, first: float, slowdown: float) -> float:
        return (first * (1 + self.percent / 100) + self.amount) * max(1, slowdown) ** self.slowdown_power

    def __str__(self) -> str:
        return f"{self.percent:g}%" if self.percent else f"{self.amount:g}"


TOLERANCES = {
    MEMORY: Tolerance(amount=5),
    FILES: Tolerance(amount=5),
    DATABASE_CONNECTIONS: Tolerance(amount=3),
    BROKER_CONNECTIONS: Tolerance(amount=2),
    CPU: Tolerance(percent=25, slowdown_power=1),
    DATABASE_CPU: Tolerance(percent=25, slowdown_power=1),
    MEDIAN_LATENCY: Tolerance(percent=50, slowdown_power=2),
    TAIL_LATENCY: Tolerance(percent=100, slowdown_power=2),
    RECONCILIATION_LAG: Tolerance(amount=30),
}


def ends(values: Sequence[float]) -> tuple[float, float]:
    """Return the medians of the first and the last third."""
    third = max(1, len(values) // 3)
    return statistics.median(values[:third]), statistics.median(values[-third:])


def slowdown(timeline: Timeline) -> float:
    """Return how many times as long the same computation took at the end."""
    first, last = ends(timeline[REFERENCE])
    return last / first


def rises(timeline: Timeline) -> Iterator[str]:
    """Describe each label that has risen by more than the tolerance of its metric."""
    for label, values in timeline.items():
        if tolerance := TOLERANCES.get(label.partition(": ")[0]):
            first, last = ends(values)
            limit = tolerance.limit(first, slowdown(timeline))
            if last > limit:
                yield f"'{label}' rose from {rounded(first)} to {rounded(last)}, and the limit is {rounded(limit)}"
