"""Shows what reliamq does: metrics, health, traces, and log lines that name their message.

Nothing here loads OpenTelemetry or the Prometheus client until somebody uses them.
"""

from reliamq.telemetry.health import Health
from reliamq.telemetry.logs import JsonFormatter, MessageFilter, TextFormatter

__all__ = ["Health", "JsonFormatter", "MessageFilter", "TextFormatter"]
