"""The optional backend interface for checkpoints. It is not part of the public SPI."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

__all__ = ["Checkpoints", "DatabaseState", "GroupKey", "KeepsCheckpoints"]

GroupKey = tuple[str, str]
"""A topic and a consumer group."""


@dataclass(frozen=True, slots=True)
class DatabaseState:
    """The checkpoints of some groups in the application's database.

    Attributes:
        reserved: The reserved checkpoint of each group that has one.
        confirmed: The confirmed checkpoint of each group that has one.
        lead: The maximum number of seconds by which a checkpoint has been ahead of the database's clock. Since a
            checkpoint was written, the clock has never shown a time earlier than the checkpoint minus the lead.
        now: The database's clock, in Unix seconds.
    """

    reserved: Mapping[GroupKey, int]
    confirmed: Mapping[GroupKey, int]
    lead: float
    now: float


class Checkpoints(Protocol):
    """Stores one timestamp for each consumer group, in Unix milliseconds.

    Both methods end in bounded time, and raise only BrokerUnavailable and ConfigurationError.
    """

    async def read(self, groups: Sequence[GroupKey]) -> Sequence[int]:
        """Return for each group the highest value that was written, or 0. The result is never stale."""

    async def write(self, groups: Sequence[GroupKey], value: int) -> None:
        """Store a value as durably as messages, unless a higher one is stored. Processes may write concurrently."""


@runtime_checkable
class KeepsCheckpoints(Protocol):
    """A backend that stores checkpoints."""

    def checkpoints(self) -> AbstractAsyncContextManager[Checkpoints]:
        """Open the checkpoints. Raises BrokerUnavailable or ConfigurationError."""
