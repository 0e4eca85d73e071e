"""A backend that stands for two brokers, as during a migration."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from reliamq.spi import Backend

__all__ = ["CompositeBackend", "members_of"]


class CompositeBackend(ABC):
    """A `reliamq.spi.Backend` whose topics are on several brokers at once.

    It declares and deletes on all of them, and combines what it reads. Workers consume from each of its members.
    """

    @property
    @abstractmethod
    def members(self) -> Sequence[Backend]:
        """The backends of the setting `broker` and of the setting `previous_broker`, in this order."""


def members_of(backend: Backend) -> Sequence[Backend]:
    """Return the backend of each single broker behind a result of `Brokers.backend_for`."""
    return backend.members if isinstance(backend, CompositeBackend) else [backend]
