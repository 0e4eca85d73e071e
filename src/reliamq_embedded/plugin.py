"""The entry point `embedded` of the group `reliamq.backends`, by which reliamq finds this backend."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, hookimpl
from reliamq_embedded.backend import FILE, MEMORY, EmbeddedBackend


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return what the broker can do for each URL scheme: `embedded://` is a file, `memory://` is for tests."""
    return {"embedded": FILE, "memory": MEMORY}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Make the backend for a URL.  settings: the backend's section of the configuration."""
    return EmbeddedBackend(url, settings)
