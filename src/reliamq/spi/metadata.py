"""An optional capability: a small key-value store on the broker, which all services share (S8).

Services record in it which topics and groups they use, and agree through it on a broker migration or a change of a
topic's partitions. A backend without it supports neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

__all__ = ["KeepsMetadata", "Metadata", "MetadataEntry"]


@dataclass(frozen=True, slots=True)
class MetadataEntry:
    """A stored value.

    Attributes:
        value: Up to 256 KiB.
        revision: A positive number that increases with each write of the entry. It may start again after a deletion.
    """

    value: bytes
    revision: int


class Metadata(Protocol):
    """Stores entries as durably as messages. A name has 1 to 200 printable characters.

    Each process reads every few seconds, and writes less often. There are a few entries for each service, and at most
    one for each topic. The storage must not grow with the number of reads and writes.

    All methods end in bounded time, and are not called concurrently. After an error or a cancellation, reliamq closes
    this object and opens another.
    """

    async def read(self) -> Mapping[str, MetadataEntry]:
        """Return all entries by name. The result reflects every write that returned before the call, in any process.

        If nothing was ever written, this creates nothing on the broker.

        Raises:
            BrokerUnavailable: The broker cannot be reached, or its answer might be stale.
            ConfigurationError: The user lacks a permission.
        """
        ...

    async def write(self, name: str, value: bytes, *, revision: int) -> bool:
        """Store a value if the entry still has this revision (compare-and-set).

        Of concurrent writes with the same revision, at most one takes effect, and no reader ever sees the others. After
        an error or a cancellation, the value may be stored or not.

        Args:
            name: The name of the entry.
            value: The new value.
            revision: The revision that `read` returned, or 0 if the entry must not exist.

        Returns:
            Whether the value was stored.

        Raises:
            BrokerUnavailable: The broker has not confirmed the write.
            ConfigurationError: The user lacks a permission.
        """
        ...

    async def delete(self, name: str) -> None:
        """Delete an entry if it exists. A concurrent write may be deleted too. Raises the errors of `write`."""
        ...


@runtime_checkable
class KeepsMetadata(Protocol):
    """A `reliamq.spi.Backend` that stores metadata."""

    def metadata(self) -> AbstractAsyncContextManager[Metadata]:
        """Open the metadata of the broker. Entering the context may raise the errors of `Metadata.read`."""
        ...
