"""Lists the metrics."""

from __future__ import annotations

from docs.tools.markup import table

from reliamq.telemetry.names import METRICS


def render(_: str) -> str:
    """Return the table of all metrics."""
    rows = [
        (f"`{metric.in_prometheus}`", f"`{metric.name}`", metric.kind, metric.description)
        for metric in METRICS.values()
    ]
    return table(("Prometheus", "OpenTelemetry", "Type", "Description"), rows)
