"""The entry point `kafka` of the group `reliamq.backends`, by which reliamq finds this backend."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, hookimpl
from reliamq_kafka.backend import CAPABILITIES, KafkaBackend


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return what Kafka can do for each URL scheme: `kafka://` is not encrypted, `kafkas://` uses TLS."""
    return {"kafka": CAPABILITIES, "kafkas": CAPABILITIES}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Make the backend for a URL.  settings: the backend's section of the configuration."""
    return KafkaBackend(url, settings)
