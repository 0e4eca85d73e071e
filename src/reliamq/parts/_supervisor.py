"""Runs a task for each partition of a consumer, and restarts a failed one with backoff."""

from __future__ import annotations

import asyncio
import logging
import time
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Set as AbstractSet
from functools import partial
from typing import Any, Protocol

from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import HANDOVER_SECONDS, MAX_REJOIN_SECONDS, REJOIN_SECONDS, Presence
from reliamq.parts.shares import Share
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks

__all__ = ["PartitionSupervisor"]

REVOCATION_CHECK_SECONDS = 0.2
RELEASE_TIMEOUT_SECONDS = 10.0


class RevocablePartition(Share[Any], Protocol):
    """One attempt to own a partition. Its `str` names it in the log.

    Attributes:
        has_consumed: Whether the attempt has succeeded.
    """

    has_consumed: bool

    def retire(self) -> None:
        """Start releasing the partition. `retiring` is set once it delivers no more messages."""


class PartitionSupervisor[P: RevocablePartition](Presence):
    """The membership of a consumer that holds each of its partitions in a separate task.

    A failed partition is reported to the worker, and stays in `partitions` until its backoff has passed or it is
    revoked. The next call of `_assign` then acquires it again.

    Attributes:
        partitions: The partitions that the consumer owns or is waiting for, by number.
        outage_log: Throttles the warnings about lost partitions, which all fail together and repeatedly in an outage.
    """

    def __init__(self, label: str, logger: logging.Logger, failures: tuple[type[Exception], ...]) -> None:
        super().__init__(label, logger, failures)
        self.partitions: dict[int, P] = {}
        self.outage_log = OutageLog(logger)
        self._has_handed_over = asyncio.Event()  # the backend clears it on joining, and sets it after the handover
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._backoffs = defaultdict[int, RetryDelay](
            partial(RetryDelay, first=REJOIN_SECONDS, ceiling=MAX_REJOIN_SECONDS)
        )

    @abstractmethod
    def _describe(self, error: BaseException) -> str:
        """Return the text of a broker or network error, for the log."""

    @abstractmethod
    def _handle_end(self, partition: P) -> None:
        """React to the end of a partition's task. The partition is no longer in `partitions`."""

    @abstractmethod
    def _wake(self) -> None:
        """Make `join` check at once whether this consumer is idle or draining."""

    def abandon(self) -> None:
        """See `reliamq.parts.presence.Presence.abandon`."""
        super().abandon()
        self._wake()

    async def _start_draining(self) -> None:
        """Leave the group, and return when the other consumers are ready to take the partitions."""
        await super()._start_draining()
        self._wake()
        if self.joined:
            await wait_for_event(self._has_handed_over, HANDOVER_SECONDS)

    def handed(self) -> int:
        """Return the number of this consumer's unsettled deliveries."""
        return sum(window.handed for partition in self.partitions.values() if (window := partition.window) is not None)

    def _assign(
        self, numbers: AbstractSet[int], create: Callable[[int], P], hold: Callable[[P], Awaitable[None]]
    ) -> None:
        """Start acquiring the assigned partitions that have no task, and releasing all others.

        Args:
            numbers: The assigned partitions.
            create: Returns a new attempt to own a partition.
            hold: Acquires the partition, consumes it until it is revoked, and releases it.
        """
        for number in self.partitions.keys() - numbers:
            self.partitions[number].retire()

        for number in numbers - self.partitions.keys():
            partition = create(number)
            label = f"{partition} of {self.label}"
            self.partitions[number] = partition
            self._tasks[number] = asyncio.create_task(self._supervise(partition, hold, label), name=label)

    async def _supervise(self, partition: P, hold: Callable[[P], Awaitable[None]], label: str) -> None:
        began = time.monotonic()
        try:
            await hold(partition)
        except self._failures as error:
            if not partition.retiring:
                self.outage_log.warning("%s was lost; acquiring it again: %s", label, self._describe(error))
                self.fail(label, error)
                await self._back_off(partition, began)
        except Exception as error:  # a bug must reach the worker, which would otherwise look healthy
            self._logger.exception("%s failed; acquiring it again", label)
            self.fail(f"{label} failed", error)
            await self._back_off(partition, began)
        finally:
            del self.partitions[partition.number], self._tasks[partition.number]
            self.changed.set()
            self._handle_end(partition)

    async def _back_off(self, partition: P, began: float) -> None:
        backoff = self._backoffs[partition.number]
        if partition.has_consumed and time.monotonic() - began > MAX_REJOIN_SECONDS:
            backoff.reset()

        left = backoff.longer()
        while left > 0 and not partition.retiring:
            await asyncio.sleep(min(left, REVOCATION_CHECK_SECONDS))
            left -= REVOCATION_CHECK_SECONDS

    def _retire_partitions(self) -> None:
        """Start releasing all partitions. Each is kept until its handlers have finished."""
        for partition in self.partitions.values():
            partition.retire()

    async def _release_partitions(self) -> None:
        """Release all partitions. After a timeout or a cancellation, their tasks are cancelled."""
        self._retire_partitions()
        if tasks := list(self._tasks.values()):
            try:
                await asyncio.wait(tasks, timeout=RELEASE_TIMEOUT_SECONDS)
            finally:
                await end_tasks(tasks)
