"""Workers with many topics on a log-based broker, through the SPI of any version.

As a program, it takes a broker's URL and names of topics, and consumes them until it is killed.
"""

import asyncio
import json
import sys
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import anyio

from reliamq.backends import open_backend
from reliamq.spi import Ack, BrokerUnavailable, Durability, GroupSpec, TopicSpec

GROUP = "g"
LEASE = timedelta(seconds=30)


async def declare_topics(backend, count, **options):
    specs = [
        TopicSpec(f"topic-{number}", groups=(GroupSpec(GROUP),), durability=Durability.FSYNCED, **options)
        for number in range(count)
    ]
    async with backend.storage() as storage:
        await storage.declare(specs)
    return specs


@asynccontextmanager
async def consuming(backend, specs):
    """Acknowledge the messages of all topics during the block, and yield a list that collects them."""
    messages = []

    async def consume(topic):
        async with backend.subscription(topic, GROUP, lease=LEASE) as subscription:
            while True:
                with suppress(BrokerUnavailable):
                    deliveries = await subscription.receive(10, max_bytes=1, wait=LEASE)
                    await subscription.settle([Ack(delivery) for delivery in deliveries])
                    messages.extend(delivery.message for delivery in deliveries)

    async with anyio.create_task_group() as tasks:
        for spec in specs:
            tasks.start_soon(consume, spec.name)
        yield messages
        tasks.cancel_scope.cancel()


async def read_owners(log, specs):
    """Return the worker of each pair of a topic and a partition, from the groups' notes. It is None up to 0.3."""
    owners = {}
    for spec in specs:
        (note,) = await log.notes(f"group.{spec.name}.{GROUP}", 1)
        for entry in json.loads(note.content)["members"].values():
            for partition in entry["shares"]:
                assert (spec.name, partition) not in owners
                owners[spec.name, partition] = entry.get("worker")
    return owners


async def main(url, *topics):
    async with consuming(open_backend(url), [TopicSpec(topic) for topic in topics]):
        await anyio.sleep_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
