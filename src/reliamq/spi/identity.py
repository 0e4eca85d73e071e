"""An optional capability: telling whether two URLs lead to the same broker (S6)."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

__all__ = ["KnowsIdentity"]


@runtime_checkable
class KnowsIdentity(Protocol):
    """A `reliamq.spi.Backend` that can identify the storage behind its URL."""

    async def read_identity(self) -> str:
        """Connect, and return a value that is equal for all backends that reach the same topics.

        The identity does not depend on host names, ports or credentials, and it survives restarts and failovers.
        Separate namespaces of one server, such as virtual hosts, have different identities. The identity belongs to the
        stored data: a broker that has lost all of it gets a new one, and a restored backup has the original's. Only a
        backup from before the first call may get a new one too.

        The first call may store the identity, as durably as messages. Concurrent first calls return the same value,
        and so does a call after one that failed or was cancelled.

        Returns:
            Between 1 and 128 printable ASCII characters, without secrets.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            NotPermitted: The user may not read the identity, or may not store the first one.
        """
        ...
