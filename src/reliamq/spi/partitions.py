"""An optional capability: raising the number of partitions of an existing topic (S9)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

__all__ = ["AddsPartitions"]


@runtime_checkable
class AddsPartitions(Protocol):
    """A `reliamq.spi.Backend` whose topics have partitions, and can get more. No topic may be external."""

    async def count_partitions(self, topics: Sequence[str]) -> Mapping[str, int]:
        """Connect, and return the number of partitions of each topic that exists. This changes nothing (S4).

        If each group has its own partitions, the result is the lowest number among the groups.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: The user lacks a permission.
        """
        ...

    async def add_partitions(self, topic: str, count: int, *, dry_run: bool = False) -> None:
        """Connect, and raise the number of partitions of a topic to `count`, for all its groups.

        reliamq calls this while it holds back the topic's publishers, after every group has finished all messages
        except non-blocking retries. Those retries are still delivered afterwards. Subscriptions may be open.

        Publishers and subscriptions that are opened after the call use all partitions, in every process and also on a
        backend that was created earlier. Every group reads a new partition from its start. reliamq reopens the older
        subscriptions within seconds. Until then, they must neither fail, lose a message nor report a data loss.

        Several processes may call this concurrently. After an error or a cancellation, another call does the rest. A
        call for a topic that already has at least `count` partitions changes nothing.

        Args:
            topic: The name of the topic.
            count: The new number of partitions.
            dry_run: Only raise the errors that can be foreseen.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: The topic does not exist, the broker does not allow this number, or the user lacks a
                permission.
        """
        ...
