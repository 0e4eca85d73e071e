"""Plugin hooks of the embedded broker: the entry point `embedded` in the group `reliamq.backends`."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Backend, Capabilities, hookimpl
from reliamq_embedded.backend import FILE, MEMORY, EmbeddedBackend


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    """Return the capabilities of each URL scheme: `embedded://` uses a file, and `memory://` is for tests."""
    return {"embedded": FILE, "memory": MEMORY}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    """Create the backend for a broker URL, without opening the file."""
    return EmbeddedBackend(url, settings)
