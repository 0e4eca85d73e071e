"""Consumes the messages of a group without running its handlers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from datetime import UTC, datetime, timedelta

from reliamq.operations.groups.pending import CatchUp
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.spi import Ack, Backend, BrokerUnavailable, Delivery, Message, Release, Retry, Settlement, Subscription

__all__ = ["Skipper", "Stalled", "drain"]

LEASE = timedelta(seconds=30)
BATCH = 500
BATCH_BYTES = 8 * 2**20
RECEIVE_WAIT = timedelta(milliseconds=200)
BLOCKED_SECONDS = 2.0
"""After this long without progress, the deliveries that are being held probably block the others."""
STALL_SECONDS = 60.0
"""After this long without progress, a command gives up. That outlasts a short retry, and joining a group."""
POSTPONEMENT = timedelta(seconds=60)


class Stalled(BrokerUnavailable):
    """The broker has stopped delivering the messages that a command waits for."""


async def drain(
    backend: Backend,
    topic: str,
    group: str,
    process: Callable[[Sequence[Delivery]], Awaitable[None]],
    is_done: Callable[[], bool] | None = None,
) -> None:
    """Pass a group's messages to `process`, and then acknowledge them.

    This ends when `is_done` returns True, or by default when all messages from before the call are finished.

    Raises:
        Stalled: The remaining messages were not delivered, for example because they are not due.
        BrokerUnavailable: The broker failed.
    """
    catch_up = None if is_done else CatchUp(backend, topic, group, ignores_retries=True)
    waiting: asyncio.Task[bool] | None = None
    started_at = datetime.now(UTC)

    async with backend.subscription(topic, group, lease=LEASE) as subscription:
        received_at = time.monotonic()
        try:
            while not (is_done() if is_done else waiting is not None and waiting.done()):
                if deliveries := await subscription.receive(BATCH, max_bytes=BATCH_BYTES, wait=RECEIVE_WAIT):
                    await process(deliveries)
                    await subscription.settle([Ack(delivery) for delivery in deliveries])
                    if any(delivery.message.time < started_at for delivery in deliveries):  # new ones are no progress
                        received_at = time.monotonic()
                if is_done and time.monotonic() - received_at > STALL_SECONDS:
                    raise _stalled(backend, topic, group)

                # Listing a long backlog again and again would slow the reading down
                if catch_up is not None and waiting is None and len(deliveries) < BATCH:
                    waiting = asyncio.create_task(catch_up.wait(STALL_SECONDS))

            if waiting is not None and not waiting.result():
                raise _stalled(backend, topic, group)
        finally:
            await run_shielded(end_tasks([] if waiting is None else [waiting]))


class Skipper:
    """Acknowledges some messages of a group. It holds the others until the end, so that they keep their positions.

    Args:
        find_settled: Returns the indexes of the deliveries to acknowledge.
        is_deferred: Returns whether later messages with the key of a message need not wait for it.

    Attributes:
        skipped: How many messages were acknowledged.
    """

    def __init__(
        self,
        find_settled: Callable[[Sequence[Delivery]], Awaitable[Collection[int]]],
        is_deferred: Callable[[Message], bool],
    ) -> None:
        self.skipped = 0
        self._find_settled = find_settled
        self._is_deferred = is_deferred
        self._held: list[Delivery] = []
        self._progress_at: float | None = None

    @property
    def idle_seconds(self) -> float:
        """The time since the last acknowledgement, or since the first delivery. It is 0 before that."""
        return 0.0 if self._progress_at is None else time.monotonic() - self._progress_at

    async def run(self, backend: Backend, topic: str, group: str, is_done: Callable[[], bool]) -> None:
        """Consume until `is_done` returns True. Raises BrokerUnavailable if the broker fails or stops delivering."""
        async with backend.subscription(topic, group, lease=LEASE) as subscription:
            started_at = time.monotonic()
            extended_at = started_at

            while not is_done():
                deliveries = await subscription.receive(BATCH, max_bytes=BATCH_BYTES, wait=RECEIVE_WAIT)
                if deliveries:
                    await self._sort(subscription, deliveries)
                if self.idle_seconds > BLOCKED_SECONDS:
                    await self._unblock(subscription)

                now = time.monotonic()
                if now - (self._progress_at or started_at) > STALL_SECONDS:
                    raise _stalled(backend, topic, group)
                if now - extended_at > subscription.lease_seconds / 3:
                    self._held = list(await subscription.extend(self._held))
                    extended_at = now

    async def _sort(self, subscription: Subscription, deliveries: Sequence[Delivery]) -> None:
        settled = await self._find_settled(deliveries)
        self._held += [delivery for index, delivery in enumerate(deliveries) if index not in settled]
        await subscription.settle([Ack(deliveries[index]) for index in sorted(settled)])

        self.skipped += len(settled)
        if settled or self._progress_at is None:
            self._progress_at = time.monotonic()

    async def _unblock(self, subscription: Subscription) -> None:
        """Make room as a worker would: postpone what need not be in order, and release the messages behind its key."""
        settlements: list[Settlement] = []
        held: list[Delivery] = []
        keys: set[bytes] = set()

        for delivery in self._held:
            key = delivery.message.key
            if self._is_deferred(delivery.message):
                settlements.append(Retry(delivery, POSTPONEMENT, keep_order=False, counts=False))
            elif key in keys and subscription.withholds:
                settlements.append(Release(delivery))
            else:
                held.append(delivery)
                keys |= set() if key is None else {key}

        self._held = held
        await subscription.settle(settlements)


def _stalled(backend: Backend, topic: str, group: str) -> Stalled:
    return Stalled(
        backend.url,
        f"it has not delivered the remaining messages of group '{group}' of topic '{topic}' within "
        f"{STALL_SECONDS:g} s; they may wait for a retry, or another consumer has them. Run the command again",
    )
