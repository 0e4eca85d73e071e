"""Publishes or consumes, and then kills its own process: `python -m reliamq.testing.process TOPIC COUNT [consume]`.

The process kills itself as soon as the backend reports that everything is stored, without closing anything, so its exit
code shows whether it got that far. It reads the broker's URL from standard input, because the URL may contain secrets.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Sequence

import anyio

from reliamq.backends import open_backend
from reliamq.spi import Ack, Confirmation, Delivery, Outcome, Retry, Subscription
from reliamq.testing.harness import HOUR, LEASE, MOMENT, PATIENCE, Stage


async def publish(url: str, topic: str, count: int) -> Sequence[Outcome]:
    """Publish `count` messages with one key, and kill this process if all are confirmed."""
    stage = Stage(lambda: open_backend(url), topic)
    async with stage.backend.publisher() as publisher:
        deadline = time.monotonic() + PATIENCE.total_seconds()
        outcomes = await publisher.send(stage.numbered(count, key=b"k"), deadline=deadline)
        if all(isinstance(outcome, Confirmation) for outcome in outcomes):
            os.kill(os.getpid(), signal.SIGKILL)
    return outcomes


async def consume(url: str, topic: str, count: int) -> None:
    """Receive `count` messages, follow the instruction in each body, and kill this process."""
    stage = Stage(lambda: open_backend(url), topic)
    async with stage.member(lease=5 * LEASE) as member, anyio.create_task_group() as tasks:
        deliveries = await member.take(count)
        tasks.start_soon(_renew_leases, member.subscription, deliveries)

        for delivery in deliveries:
            retries = {
                b"retry": Retry(delivery, MOMENT),
                b"wait": Retry(delivery, HOUR),
                b"give way": Retry(delivery, HOUR, keep_order=False),
            }
            if delivery.message.body == b"begin":
                assert await member.subscription.begin([delivery]), "the lease ended before the start"
            elif delivery.message.body != b"hold":
                assert not await member.settle(retries.get(delivery.message.body, Ack(delivery))), (
                    "the settlement was late"
                )
        os.kill(os.getpid(), signal.SIGKILL)


async def _renew_leases(subscription: Subscription, deliveries: Sequence[Delivery]) -> None:
    """Renew as a worker does, because a settlement can outlast a lease, for example if it has to declare queues."""
    while deliveries:
        await anyio.sleep(LEASE.total_seconds())
        deliveries = await subscription.extend(deliveries)


if __name__ == "__main__":
    role = consume if sys.argv[3:] else publish
    sys.exit(f"not confirmed: {anyio.run(role, sys.stdin.read(), sys.argv[1], int(sys.argv[2]))}")
