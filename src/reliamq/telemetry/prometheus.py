"""Exports the metrics registry in the Prometheus text format."""

from __future__ import annotations

from collections.abc import Iterator

from reliamq.spi import ConfigurationError
from reliamq.telemetry.names import METRICS
from reliamq.telemetry.registry import metrics_registry

try:
    from prometheus_client import Metric as Family, generate_latest
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ConfigurationError(
        "Prometheus metrics require prometheus-client; install it with: pip install 'reliamq[prometheus]'"
    ) from error

__all__ = ["CONTENT_TYPE", "ReliamqCollector", "page"]

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class ReliamqCollector(Collector):
    """Exposes reliamq's metrics to a `prometheus_client` registry. Create it before opening the application."""

    def __init__(self) -> None:
        metrics_registry.enabled = True

    def collect(self) -> Iterator[Family]:
        """Yield each metric that has a value."""
        families: dict[str, Family] = {}
        for (name, labels), values in sorted(metrics_registry.read().items()):
            metric = METRICS[name]
            sample_labels = {label.replace(".", "_"): value for label, value in labels}
            family_name = metric.in_prometheus.removesuffix("_total")
            family = families.setdefault(name, Family(family_name, metric.description, metric.kind))

            if metric.kind == "histogram":
                for bound, count in zip([*map(str, metric.buckets), "+Inf"], values, strict=False):
                    family.add_sample(f"{family_name}_bucket", sample_labels | {"le": bound}, count)
                family.add_sample(f"{family_name}_count", sample_labels, values[-2])
                family.add_sample(f"{family_name}_sum", sample_labels, values[-1])
            else:
                family.add_sample(metric.in_prometheus, sample_labels, values[0])

        yield from families.values()


def page(collector: ReliamqCollector) -> bytes:
    """Render all metrics in the text format."""
    return generate_latest(collector)
