"""Declares the groups given on stdin, uses them, and prints the groups that this version of reliamq then sees."""

import asyncio
import json
import sys
import time
from datetime import UTC, datetime, timedelta

from reliamq.backends import open_backend
from reliamq.spi import Ack, Confirmation, Durability, GroupSpec, Message, TopicSpec


async def main(url: str, declared: list[str], candidates: list[str]) -> None:
    backend = open_backend(url)
    spec = TopicSpec("orders", tuple(GroupSpec(name) for name in declared), Durability.DEVELOPMENT)
    async with backend.storage() as storage:
        await storage.declare([spec])
        await storage.audit([spec])

    messages = [
        Message("orders", b"", name, "Order", "tests", datetime.now(UTC), only_group=name) for name in candidates
    ]
    async with backend.publisher() as publisher:
        outcomes = await publisher.send(messages, deadline=time.monotonic() + 60)

    async with backend.subscription("orders", declared[0], lease=timedelta(minutes=1)) as subscription:
        (delivery,) = await subscription.receive(1, max_bytes=1000, wait=timedelta(minutes=1))
        await subscription.settle([Ack(delivery)])

    if hasattr(backend, "checkpoints"):
        async with backend.checkpoints() as checkpoints:
            await checkpoints.write([("orders", name) for name in declared], 1)

    json.dump([outcome.message_id for outcome in outcomes if isinstance(outcome, Confirmation)], sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(*json.load(sys.stdin)))
