"""Hands the numbers of this process to OpenTelemetry's API."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from importlib.metadata import version

from opentelemetry.metrics import CallbackOptions, Histogram, Observation, get_meter

from reliamq.telemetry.names import METRICS, Metric
from reliamq.telemetry.registry import Labels, tally

__all__ = ["connect_once"]

MOST_RECORDED = 100
"""A histogram of the SDK needs one call per value, so it gets at most this many evenly spaced values of each batch."""


@cache
def connect_once() -> None:
    """Make an instrument for each metric."""
    meter, histograms = get_meter("reliamq", version("reliamq")), dict[str, Histogram]()
    for name, metric in METRICS.items():
        if metric.kind == "histogram":
            histograms[name] = meter.create_histogram(
                name, metric.unit, metric.description, explicit_bucket_boundaries_advisory=metric.buckets
            )
        elif metric.kind == "counter":
            meter.create_observable_counter(name, [partial(_observations, name)], metric.unit, metric.description)
        else:
            meter.create_observable_gauge(name, [partial(_observations, name)], metric.unit, metric.description)
    tally.wanted, tally.record = True, partial(_record, histograms)


def _observations(wanted: str, _options: CallbackOptions) -> Iterator[Observation]:
    return (Observation(values[0], dict(labels)) for (name, labels), values in tally.read().items() if name == wanted)


def _record(histograms: Mapping[str, Histogram], metric: Metric, labels: Labels, ordered: Sequence[float]) -> None:
    attributes, count = dict(labels), min(len(ordered), MOST_RECORDED)
    for step in range(count):
        histograms[metric.name].record(ordered[(2 * step + 1) * len(ordered) // (2 * count)], attributes)
