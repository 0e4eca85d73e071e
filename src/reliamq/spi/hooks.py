"""How reliamq finds and makes a backend: by functions that the backend's plugin module defines, called through pluggy.

An entry point in the group `reliamq.backends` has the name of the backend and names that module.  Messages never pass
through pluggy.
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
"""An environment variable with the number, from 0, of a worker process of `reliamq run`.

A restarted process has the number of the old one.  Backends that name their members use it."""
hookspec = pluggy.HookspecMarker("reliamq")
hookimpl = pluggy.HookimplMarker("reliamq")


class BackendHooks:
    """The functions of a backend's plugin module, each marked with `hookimpl`.  `reliamq_leases` is optional."""

    @hookspec
    def reliamq_schemes(self) -> Mapping[str, Capabilities]:  # type: ignore[empty-body]  # a specification has no body
        """Return the URL schemes that the backend serves, such as `redis`, each with what the backend can do there.

        The backend that is made for a URL may have weaker `capabilities` than its scheme here, but no stronger ones.
        """

    @hookspec(firstresult=True)
    def reliamq_backend(self, url: str, settings: Mapping[str, object]) -> Backend:  # type: ignore[empty-body]  # as there
        """Make the backend for `url`, without connecting.

        settings: the section of the configuration that belongs to the backend; nobody has checked it.
        Raises ConfigurationError that names the wrong setting or part of the URL.
        """

    @hookspec(firstresult=True)
    def reliamq_leases(  # type: ignore[empty-body]  # as there
        self, url: str, settings: Mapping[str, object], durability: Durability
    ) -> Leases:
        """Make the `Leases` for `url`, without connecting.  A backend that keeps no leases leaves this out.

        durability: what a lease and the mark of an effect must survive.
        settings: the backend's section of the configuration.  Raises ConfigurationError for a wrong setting or URL.
        """
