"""Observability: metrics, health checks, tracing, and log records with message context.

OpenTelemetry and the Prometheus client are imported only if the application uses them.
"""

from reliamq.telemetry.health import Health
from reliamq.telemetry.logs import JsonFormatter, MessageFilter, TextFormatter

__all__ = ["Health", "JsonFormatter", "MessageFilter", "TextFormatter"]
