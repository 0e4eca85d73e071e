"""Exports the metrics registry through OpenTelemetry instruments."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from importlib.metadata import version

from opentelemetry.metrics import CallbackOptions, Histogram, Observation, get_meter

from reliamq.telemetry.names import METRICS, Metric
from reliamq.telemetry.registry import Labels, metrics_registry

__all__ = ["register_instruments"]

MAX_SAMPLES = 100
"""An SDK histogram needs one call per value, so it receives at most this many evenly spaced values of each batch."""


@cache
def register_instruments() -> None:
    """Create an instrument for each metric, and enable the collection of metrics."""
    meter = get_meter("reliamq", version("reliamq"))
    histograms: dict[str, Histogram] = {}

    for name, metric in METRICS.items():
        if metric.kind == "histogram":
            histograms[name] = meter.create_histogram(
                name, metric.unit, metric.description, explicit_bucket_boundaries_advisory=metric.buckets
            )
        elif metric.kind == "counter":
            meter.create_observable_counter(name, [partial(_observations, name)], metric.unit, metric.description)
        else:
            meter.create_observable_gauge(name, [partial(_observations, name)], metric.unit, metric.description)

    metrics_registry.enabled = True
    metrics_registry.on_observe = partial(_record, histograms)


def _observations(metric_name: str, _options: CallbackOptions) -> Iterator[Observation]:
    series = metrics_registry.read().items()
    return (Observation(values[0], dict(labels)) for (name, labels), values in series if name == metric_name)


def _record(histograms: Mapping[str, Histogram], metric: Metric, labels: Labels, ordered: Sequence[float]) -> None:
    attributes = dict(labels)
    count = min(len(ordered), MAX_SAMPLES)
    for step in range(count):
        histograms[metric.name].record(ordered[(2 * step + 1) * len(ordered) // (2 * count)], attributes)
