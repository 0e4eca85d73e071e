"""An optional capability: checkpoints, by which workers detect a broker or a database that has lost data (S5)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol, runtime_checkable

__all__ = ["Checkpoints", "KeepsCheckpoints"]


class Checkpoints(Protocol):
    """Stores one increasing number for each consumer group.

    A worker reports a data loss if it reads a lower number than was written. A group's checkpoint must therefore be
    stored with its messages, so that a restore or a failover loses both or neither. A busy worker writes about once a
    second, and the storage must not grow with the number of writes.

    Both methods end in bounded time. They take declared groups as distinct (topic, group) pairs, and the topics may be
    external. A relay passes a declared topic with a name of its own, which is not a declared group. After an error,
    reliamq closes this object and opens another.
    """

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        """Read the checkpoints. The result reflects every `write` that has returned, in any process.

        Returns:
            For each group, in input order, the highest value that was written, or 0 if there is none.

        Raises:
            BrokerUnavailable: The broker cannot be reached, or its answer might be stale.
            ConfigurationError: The user lacks a permission.
        """
        ...

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        """Store a value for each group that has no higher one, as durably as messages.

        Processes may write concurrently. After an error or a cancellation, any of the groups may have the new value.

        Args:
            groups: The groups.
            value: A positive number below 2**53, usually the time in Unix milliseconds.

        Raises:
            BrokerUnavailable: The broker has not confirmed the write.
            ConfigurationError: The user lacks a permission.
        """
        ...


@runtime_checkable
class KeepsCheckpoints(Protocol):
    """A `reliamq.spi.Backend` that stores checkpoints."""

    def checkpoints(self) -> AbstractAsyncContextManager[Checkpoints]:
        """Open the checkpoints of all topics.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: The user lacks a permission.
        """
        ...
