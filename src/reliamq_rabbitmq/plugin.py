"""Registers this backend through the entry point `rabbitmq` in the group `reliamq.backends`."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, hookimpl
from reliamq_rabbitmq.backend import CAPABILITIES, RabbitmqBackend
from reliamq_rabbitmq.settings import SCHEMES


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return the URL schemes for RabbitMQ, each with the backend's capabilities."""
    return dict.fromkeys(SCHEMES, CAPABILITIES)


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Create the backend from a URL and the `[backends.rabbitmq]` settings, without connecting."""
    return RabbitmqBackend(url, settings)
