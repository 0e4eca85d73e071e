"""Helpers for the Redis tests."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio

from reliamq import Rejected, Unconfirmed
from reliamq.publishing.publisher import ConfirmingPublisher
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    DeadLetterRecord,
    Delivery,
    GroupSpec,
    Message,
    Subscription,
    TopicSpec,
)
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings
from reliamq_redis.storage.storage import open_storage
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

LEASE = timedelta(seconds=30)
POLL = timedelta(seconds=0.1)
REPLY_MARGIN_SECONDS = 20.0
"""Replaces the margin between the end of WAIT and the deadline, so that the reply is in time on a busy machine."""


async def declare(settings: RedisSettings, *groups: str, **fields: Any) -> str:
    """Declare a new topic, and return its name."""
    topic = f"test-{uuid.uuid4()}"
    async with open_storage(settings) as storage:
        await storage.declare([TopicSpec(topic, tuple(GroupSpec(group) for group in groups), **fields)])
    return topic


def make_message(topic: str, text: str, key: str | None = "k", **fields: Any) -> Message:
    values: dict[str, Any] = {"id": str(uuid.uuid4()), "type": "Order", "source": "tests", "time": datetime.now(UTC)}
    return Message(topic, text.encode(), key=None if key is None else key.encode(), **{**values, **fields})


def record_of(topic: str, text: str, **fields: Any) -> DeadLetterRecord:
    """Return a dead letter of the group `g`."""
    values: dict[str, Any] = {"reason": "no", "traceback": "", "attempts": 3, "died_at": datetime.now(UTC)}
    values |= {"message": make_message(topic, text), "group": "g", "handler": "handler", "position": "0/1-0"}
    return DeadLetterRecord(**{**values, **fields})


async def receive(consumer: Subscription, count: int, *, retry: bool = False) -> list[Delivery]:
    """Receive exactly `count` deliveries. With `retry`, continue after `BrokerUnavailable`, as a worker does."""
    deliveries: list[Delivery] = []

    async def has_enough() -> bool:
        with suppress(BrokerUnavailable) if retry else nullcontext():
            while missing := count - len(deliveries):
                deliveries.extend(await consumer.receive(missing, max_bytes=1 << 30, wait=timedelta(seconds=5)))
        return len(deliveries) == count

    await eventually(has_enough, describe=lambda: f"received {len(deliveries)} of {count} messages")
    return deliveries


async def poll_until(consumer: Subscription, condition: Callable[[], object]) -> None:
    """Keep a consumer active until a condition is true. It must receive no message."""

    async def poll() -> object:
        assert not await consumer.receive(1, max_bytes=1 << 20, wait=POLL)
        return condition()

    await eventually(poll)


async def drain(settings: RedisSettings, topic: str, at_least: int) -> Sequence[Message]:
    """Consume at least this many messages as the group `g`, and continue until the topic is idle."""
    messages: list[Message] = []

    async def is_drained() -> bool:
        with suppress(BrokerUnavailable):  # the server may have just restarted
            while deliveries := await consumer.receive(1000, max_bytes=1 << 30, wait=3 * POLL):
                await consumer.settle([Ack(delivery) for delivery in deliveries])
                messages.extend(delivery.message for delivery in deliveries)
            return consumer.joined and len(messages) >= at_least
        return False

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await eventually(is_drained, describe=lambda: f"received {len(messages)} of {at_least} messages")
    return messages


async def add_until_confirmed(dead_letters: Any, record: DeadLetterRecord) -> None:
    async def is_confirmed() -> bool:
        (outcome,) = await dead_letters.add([record], deadline=deadline_in(TIMEOUT_SECONDS))
        return isinstance(outcome, Confirmation)

    await eventually(is_confirmed)


def bodies(messages: Sequence[Message]) -> Counter[bytes]:
    return Counter(message.body for message in messages)


@asynccontextmanager
async def publishing(settings: RedisSettings) -> AsyncIterator[ConfirmingPublisher]:
    """Open the publisher of an application."""
    async with open_publisher(settings) as sender, anyio.create_task_group() as tasks:
        publisher = ConfirmingPublisher(sender)
        tasks.start_soon(publisher.run)
        yield publisher
        tasks.cancel_scope.cancel()


async def outcome_of(
    publisher: ConfirmingPublisher, message: Message, deadline: timedelta = timedelta(seconds=TIMEOUT_SECONDS)
) -> str:
    """Publish a message, and return "confirmed" or the name of the error."""
    try:
        await publisher.publish(message, deadline=deadline)
    except (Rejected, Unconfirmed) as error:
        return type(error).__name__
    return "confirmed"


async def outcomes_of(
    publisher: ConfirmingPublisher,
    messages: Sequence[Message],
    deadline: timedelta = timedelta(seconds=TIMEOUT_SECONDS),
) -> Sequence[str]:
    """Publish messages concurrently, and return the outcome of each."""
    return await asyncio.gather(*[outcome_of(publisher, message, deadline) for message in messages])


def deadline_in(seconds: float) -> float:
    """Return a deadline on the monotonic clock."""
    return time.monotonic() + seconds
