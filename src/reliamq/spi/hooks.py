"""The pluggy hooks through which reliamq discovers and creates backends.

A backend registers an entry point in the group `reliamq.backends`. The entry point has the backend's name, and refers
to the module that implements the hooks. Messages never pass through pluggy.
"""

from __future__ import annotations

from collections.abc import Mapping

import pluggy

from reliamq.spi.capabilities import Capabilities
from reliamq.spi.contracts import Backend
from reliamq.spi.durability import Durability
from reliamq.spi.stores import Leases

__all__ = ["ENTRY_POINT_GROUP", "WORKER_NUMBER", "BackendHooks", "hookimpl", "hookspec"]

ENTRY_POINT_GROUP = "reliamq.backends"
WORKER_NUMBER = "RELIAMQ_WORKER_NUMBER"
"""The environment variable that holds the zero-based number of a worker process of `reliamq run`.

A restarted process gets the number of the process that it replaces. Backends use it for stable consumer names.
"""
hookspec = pluggy.HookspecMarker("reliamq")
hookimpl = pluggy.HookimplMarker("reliamq")


class BackendHooks:
    """The functions of a backend's plugin module, each marked with `hookimpl`. `reliamq_leases` is optional."""

    @hookspec
    def reliamq_schemes(self) -> Mapping[str, Capabilities]:  # type: ignore[empty-body]  # a specification has no body
        """Return the URL schemes that the backend supports, such as `redis`, each with its capabilities.

        The backend for a particular URL may have weaker `capabilities` than its scheme, but not stronger ones.
        """

    @hookspec(firstresult=True)
    def reliamq_backend(self, url: str, settings: Mapping[str, object]) -> Backend:  # type: ignore[empty-body]  # as above
        """Create the backend for a URL, without connecting.

        Args:
            url: The URL of the broker.
            settings: The backend's section of the configuration, not yet validated.

        Raises:
            ConfigurationError: A setting or a part of the URL is invalid. The message names it.
        """

    @hookspec(firstresult=True)
    def reliamq_leases(  # type: ignore[empty-body]  # as above
        self, url: str, settings: Mapping[str, object], durability: Durability
    ) -> Leases:
        """Create the `Leases` for a URL, without connecting. A backend that cannot store leases omits this hook.

        Args:
            url: The URL of the server.
            settings: The backend's section of the configuration.
            durability: The failures that leases and processed ids must survive.

        Raises:
            ConfigurationError: A setting or the URL is invalid.
        """
