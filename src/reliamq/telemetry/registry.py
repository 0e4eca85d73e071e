"""Keeps the numbers of this process, from which both OpenTelemetry and the page for Prometheus read.

A call of OpenTelemetry's SDK costs nearly as much as handling a message.  So the numbers are added up here, for many
messages at once, and the SDK fetches the sums when it exports.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import zip_longest

from reliamq.telemetry.names import METRICS, Metric

__all__ = ["Labels", "Numbers", "Tally", "tally"]

Labels = tuple[tuple[str, str], ...]
Numbers = Mapping[tuple[str, Labels], Sequence[float]]
"""Maps each series (a metric's name and its labels) to its values.  A counter or a gauge has one value.  A histogram
has, for each bucket, the number of observations up to that bucket's bound, then the total number, and then their sum.
"""


class Tally:
    """Keeps numbers.  Any thread may call its methods.

    wanted: whether anybody reads the numbers.  If not, workers and publishers do not count their messages.
    record: an optional function that is called with the sorted values whenever values are added to a histogram.
    """

    def __init__(self) -> None:
        self.wanted = False
        self.record: Callable[[Metric, Labels, Sequence[float]], None] | None = None
        self._numbers: dict[tuple[str, Labels], Sequence[float]] = {}
        self._lock = threading.Lock()

    def count(self, metric: Metric, labels: Labels = (), number: float = 1) -> None:
        """Add to a counter.  Adding 0 makes its series appear, so that its first increase can be seen."""
        self._add((metric.name, labels), (number,))

    def observe(self, metric: Metric, labels: Labels, values: Iterable[float]) -> None:
        """Add values to a histogram.  A negative value, which differing clocks can cause, counts as zero."""
        ordered = sorted(values)
        below = bisect_right(ordered, 0.0)
        ordered[:below] = [0.0] * below
        buckets = [bisect_right(ordered, bound) for bound in metric.buckets]
        self._add((metric.name, labels), (*buckets, len(ordered), sum(ordered)))
        if self.record is not None:
            self.record(metric, labels, ordered)

    def _add(self, series: tuple[str, Labels], values: Sequence[float]) -> None:
        with self._lock:
            before = self._numbers.get(series, ())
            self._numbers[series] = [old + new for old, new in zip_longest(before, values, fillvalue=0)]

    def raise_to(self, metric: Metric, labels: Labels, value: float) -> None:
        """Set a gauge to `value`, unless the gauge is already higher."""
        with self._lock:
            self._numbers[metric.name, labels] = (max([value, *self._numbers.get((metric.name, labels), ())]),)

    def replace(self, metrics: Collection[Metric], gauges: Iterable[tuple[Metric, Labels, float]]) -> None:
        """Replace all series of `metrics` with `gauges`, so that no outdated value remains."""
        names, new = {one.name for one in metrics}, {(one.name, labels): (value,) for one, labels, value in gauges}
        with self._lock:
            self._numbers = {series: one for series, one in self._numbers.items() if series[0] not in names} | new

    def read(self) -> Numbers:
        """Return all numbers as they are now."""
        with self._lock:
            return dict(self._numbers)

    def take_over(self, now: Numbers, before: Numbers) -> None:
        """Add what another process has counted between two readings.  These counts outlive that process."""
        for (name, labels), values in now.items():
            if name not in METRICS:  # the other process runs a newer version, which has more metrics
                continue
            if METRICS[name].kind == "gauge":
                self.raise_to(METRICS[name], labels, values[0])
            else:
                pairs = zip_longest(values, before.get((name, labels), ()), fillvalue=0)
                self._add((name, labels), [new - old for new, old in pairs])


tally = Tally()
"""Holds the numbers of this process.  All its applications share them, as they share OpenTelemetry and the log."""
