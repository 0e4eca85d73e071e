"""The `kafka` entry point in the group `reliamq.backends`."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, hookimpl
from reliamq_kafka.backend import CAPABILITIES, KafkaBackend


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return the capabilities for each URL scheme: `kafka://` is unencrypted, and `kafkas://` uses TLS."""
    return {"kafka": CAPABILITIES, "kafkas": CAPABILITIES}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Create the backend from its URL and its section of the configuration."""
    return KafkaBackend(url, settings)
