"""Tests that a backend skips no message after its broker was restored from a snapshot: promise S5."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import anyio

from reliamq.backends import open_backend
from reliamq.spi import Ack, BrokerUnavailable, Confirmation, Delivery, Durability, Message, Retry, Settlement
from reliamq.testing.harness import Member, Stage, promise
from reliamq.testing.plugin import RestorableBroker

__all__ = ["test_a_running_member_skips_nothing_after_the_broker_went_back_in_time"]

RECOVERY_SECONDS = 60
RETRY_DELAY = timedelta(seconds=0.5)


@promise("S5")
async def test_a_running_member_skips_nothing_after_the_broker_went_back_in_time(
    restorable_broker: RestorableBroker,
) -> None:
    stage = Stage(partial(open_backend, restorable_broker.url), url=restorable_broker.url)
    surviving = stage.numbered(3, key=b"k")
    lost = stage.numbered(20, key=b"k")
    later = stage.numbered(30, key=b"k")  # more than were lost, so that a log grows past its former end

    await stage.declare(durability=Durability.DEVELOPMENT)
    async with stage.member() as member, anyio.create_task_group() as tasks:
        worker = Worker(member)
        tasks.start_soon(worker.run)
        await publish_until_confirmed(stage, surviving)
        await wait_for(surviving[0], worker.retried)
        restorable_broker.snapshot()

        worker.fails = False
        await publish_until_confirmed(stage, lost)
        await wait_for(lost[-1], worker.acknowledged)
        worker.acknowledged.clear()

        restorable_broker.restore()  # blocks the event loop, so the consumer sees as little of the outage as possible
        await publish_until_confirmed(stage, later)
        await wait_for(later[-1], worker.acknowledged)
        tasks.cancel_scope.cancel()

    lost_ids = {message.id for message in lost}
    received = [message_id for message_id in dict.fromkeys(worker.acknowledged) if message_id not in lost_ids]
    assert received == [message.id for message in (*surviving, *later)]


class Worker:
    """Handles the messages of one key. It retries them while `fails` is true, and records their ids."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.fails = True
        self.retried: list[str] = []
        self.acknowledged: list[str] = []

    async def run(self) -> None:
        """Receive and settle until cancelled, and repeat a call that failed."""
        settlements: list[Settlement] = []
        while True:
            try:
                settlements = settlements or [self._handle(delivery) for delivery in await self._member.receive(1)]
                await self._member.settle(*settlements)
            except BrokerUnavailable:
                await anyio.sleep(0.1)
                continue

            for settlement in settlements:
                record = self.acknowledged if isinstance(settlement, Ack) else self.retried
                record.append(settlement.delivery.message.id)
            settlements = []

    def _handle(self, delivery: Delivery) -> Settlement:
        return Retry(delivery, RETRY_DELAY) if self.fails else Ack(delivery)


async def publish_until_confirmed(stage: Stage, messages: Sequence[Message]) -> None:
    """Publish messages of one key in order, and repeat those that a restarting broker has not confirmed."""
    with anyio.fail_after(RECOVERY_SECONDS):
        while messages:
            with suppress(BrokerUnavailable):
                outcomes = await stage.send(*messages, chained=True)
                confirmed = {outcome.message_id for outcome in outcomes if isinstance(outcome, Confirmation)}
                messages = [message for message in messages if message.id not in confirmed]
            await anyio.sleep(0.1)


async def wait_for(message: Message, ids: list[str]) -> None:
    with anyio.move_on_after(RECOVERY_SECONDS):
        while message.id not in ids:  # noqa: ASYNC110  # a test may poll
            await anyio.sleep(0.05)

    assert message.id in ids, f"message {message.body!r} was not delivered; there were {len(ids)} other deliveries"
