"""The process-wide metrics registry, from which both the OpenTelemetry and the Prometheus exporter read.

A call into the OpenTelemetry SDK costs nearly as much as handling a message. So values are aggregated here, for many
messages at once, and the SDK fetches the totals when it exports.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import zip_longest

from reliamq.telemetry.names import METRICS, Metric

__all__ = ["Labels", "MetricsRegistry", "Snapshot", "metrics_registry"]

Labels = tuple[tuple[str, str], ...]
Snapshot = Mapping[tuple[str, Labels], Sequence[float]]
"""Maps each series (a metric name and its labels) to its values.

A counter or gauge has one value. A histogram has the cumulative count of each bucket, then the total count and the sum.
"""


class MetricsRegistry:
    """Stores the current values of counters, gauges and histograms. All methods are thread-safe.

    Attributes:
        enabled: Whether an exporter is attached. If not, workers and publishers skip their per-message metrics.
        on_observe: An optional callback that receives the sorted values whenever values are added to a histogram.
    """

    def __init__(self) -> None:
        self.enabled = False
        self.on_observe: Callable[[Metric, Labels, Sequence[float]], None] | None = None
        self._series: dict[tuple[str, Labels], Sequence[float]] = {}
        self._lock = threading.Lock()

    def increment(self, metric: Metric, labels: Labels = (), number: float = 1) -> None:
        """Increment a counter. Adding 0 creates the series, so that its first increase is visible."""
        self._add((metric.name, labels), (number,))

    def observe(self, metric: Metric, labels: Labels, values: Iterable[float]) -> None:
        """Add values to a histogram. Negative values, which clock skew can cause, count as zero."""
        ordered = sorted(values)
        non_positive = bisect_right(ordered, 0.0)
        ordered[:non_positive] = [0.0] * non_positive

        buckets = [bisect_right(ordered, bound) for bound in metric.buckets]
        self._add((metric.name, labels), (*buckets, len(ordered), sum(ordered)))
        if self.on_observe is not None:
            self.on_observe(metric, labels, ordered)

    def _add(self, series: tuple[str, Labels], values: Sequence[float]) -> None:
        with self._lock:
            before = self._series.get(series, ())
            self._series[series] = [old + new for old, new in zip_longest(before, values, fillvalue=0)]

    def set_max(self, metric: Metric, labels: Labels, value: float) -> None:
        """Set a gauge to `value`, unless the gauge is already higher."""
        series = (metric.name, labels)
        with self._lock:
            self._series[series] = (max([value, *self._series.get(series, ())]),)

    def replace(self, metrics: Collection[Metric], gauges: Iterable[tuple[Metric, Labels, float]]) -> None:
        """Replace all series of `metrics` with `gauges`, so that no stale series remains."""
        names = {metric.name for metric in metrics}
        new = {(metric.name, labels): (value,) for metric, labels, value in gauges}

        with self._lock:
            kept = {series: values for series, values in self._series.items() if series[0] not in names}
            self._series = kept | new

    def read(self) -> Snapshot:
        """Return a snapshot of all series."""
        with self._lock:
            return dict(self._series)

    def merge_delta(self, current: Snapshot, previous: Snapshot) -> None:
        """Add the difference between two snapshots of another process. The totals here outlive that process."""
        for (name, labels), values in current.items():
            if name not in METRICS:  # the other process runs a newer version, which has more metrics
                continue

            if METRICS[name].kind == "gauge":
                self.set_max(METRICS[name], labels, values[0])
            else:
                pairs = zip_longest(values, previous.get((name, labels), ()), fillvalue=0)
                self._add((name, labels), [new - old for new, old in pairs])


metrics_registry = MetricsRegistry()
"""The registry of this process. All applications in the process share it, as they share OpenTelemetry and logging."""
