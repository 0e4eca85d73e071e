"""Writes the numbers of this process as the page that Prometheus scrapes."""

from __future__ import annotations

from collections.abc import Iterator

from reliamq.spi import ConfigurationError
from reliamq.telemetry.names import METRICS
from reliamq.telemetry.registry import tally

try:
    from prometheus_client import Metric as Family, generate_latest
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ConfigurationError(
        "the page for Prometheus needs its client; install it with: pip install 'reliamq[prometheus]'"
    ) from error

__all__ = ["CONTENT_TYPE", "ReliamqCollector", "page"]

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class ReliamqCollector(Collector):
    """Gives reliamq's metrics to a `prometheus_client` registry.  Create the collector before opening the app."""

    def __init__(self) -> None:
        tally.wanted = True

    def collect(self) -> Iterator[Family]:
        """Yield each metric that has a value."""
        families: dict[str, Family] = {}
        for (name, labels), values in sorted(tally.read().items()):
            metric, named = METRICS[name], {label.replace(".", "_"): value for label, value in labels}
            short = metric.in_prometheus.removesuffix("_total")
            family = families.setdefault(name, Family(short, metric.description, metric.kind))
            if metric.kind == "histogram":
                for bound, count in zip([*map(str, metric.buckets), "+Inf"], values, strict=False):
                    family.add_sample(f"{short}_bucket", named | {"le": bound}, count)
                family.add_sample(f"{short}_count", named, values[-2])
                family.add_sample(f"{short}_sum", named, values[-1])
            else:
                family.add_sample(metric.in_prometheus, named, values[0])
        yield from families.values()


def page(collector: ReliamqCollector) -> bytes:
    """Return the page with all metrics."""
    return generate_latest(collector)
