"""Declares a group with any version, and handles one message. Reads the broker's URL and the group from stdin."""

import sys
import time
import uuid
from datetime import UTC, datetime, timedelta

import anyio

from reliamq.backends import open_backend
from reliamq.spi import Ack, Confirmation, GroupSpec, Message, TopicSpec

TOPIC = "orders"
WAIT = timedelta(minutes=2)


async def use_group(url: str, group: str) -> None:
    backend = open_backend(url)
    async with backend.storage() as storage:
        await storage.declare([TopicSpec(TOPIC, (GroupSpec(group),))])

    message = Message(TOPIC, b"{}", id=str(uuid.uuid4()), type="Order", source="tests", time=datetime.now(UTC))
    async with backend.publisher() as publisher:
        (outcome,) = await publisher.send([message], deadline=time.monotonic() + WAIT.seconds)
    assert isinstance(outcome, Confirmation), outcome

    async with backend.subscription(TOPIC, group, lease=WAIT) as consumer:
        (delivery,) = await consumer.receive(1, max_bytes=1 << 20, wait=WAIT)
        assert not await consumer.settle([Ack(delivery)])


if __name__ == "__main__":
    anyio.run(use_group, *sys.stdin.read().split())
