"""reliamq on NATS JetStream beside the bare client and FastStream: ``python -m benchmarks.nats [MESSAGES]``.

Three servers that flush every message, and streams with three replicas.  Ratios are taken within a round, and the
median of the rounds is printed.  Publish: 256 callers, each awaits the answer to its own message.  Consume: from the
first message handled to the last.  FastStream's safe setting is a durable pull consumer whose handler ends with
``ack_sync``, so that an acknowledgement is stored as reliamq's is; "FastStream, ack" does not wait for that.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import uuid

import nats
from faststream import AckPolicy
from faststream.nats import JStream, NatsBroker, NatsMessage, PullSub
from tests.servers.nats import NatsCluster

from benchmarks import ours
from benchmarks.embedded import Order, order
from benchmarks.measuring import Clock, Rates, Reading, call_in_turns
from reliamq.spi import cloudevent_attributes
from reliamq.topics import Topic

ROUNDS, BATCH, OF_FASTSTREAM = 3, 500, 5_000


async def faststream_consume(servers: list[str], stream: str, *, waits: bool) -> Reading:
    """One handler.  waits: for the answer to each acknowledgement."""
    clock = Clock(OF_FASTSTREAM)
    async with NatsBroker(servers, logger=None) as broker:

        @broker.subscriber(
            stream,
            stream=JStream(stream, declare=False),
            durable=f"waits-{waits}",
            pull_sub=PullSub(batch_size=BATCH),
            ack_policy=AckPolicy.NACK_ON_ERROR,
        )
        async def handle(order: Order, message: NatsMessage) -> None:
            if waits:
                await message.ack_sync()
            clock.handled()

        await broker.start()
        await clock.finished.wait()
    return clock.reading


async def run_round(url: str, number: int, messages: int, publish: Rates, consume: Rates) -> None:
    """Everybody once."""
    servers, name = [f"nats://{one}" for one in url.removeprefix("nats://").split(",")], f"bench-{uuid.uuid4().hex[:8]}"
    writer = Topic("ready", Order, key=lambda order: order.account)
    made = [writer.message(order(one)) for one in range(messages)]
    ready = [(one.body, {f"ce-{key}": text for key, text in cloudevent_attributes(one).items()}) for one in made]
    async with await nats.connect(servers) as client, ours.publishing(url, name) as send:
        stream = client.jetstream()
        await stream.add_stream(name=name, subjects=[name], num_replicas=3)
        sends = {"bare": lambda one: stream.publish(name, ready[one][0], headers=ready[one][1]), "reliamq": send}
        for who, reading in (await call_in_turns(messages, sends, number)).items():
            publish.note(who, reading)
        await consume.take("reliamq", ours.consume(url, name, messages))
        await consume.take("FastStream", faststream_consume(servers, name, waits=True))
        await consume.take("FastStream, ack", faststream_consume(servers, name, waits=False))
        for one in (name, f"reliamq-topic-{name}"):
            await stream.delete_stream(one)


async def main(url: str, messages: int) -> None:
    publish, consume = Rates("publish"), Rates("consume")
    for number in range(ROUNDS):
        await run_round(url, number, messages, publish, consume)
    publish.show()
    consume.show()


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    parser = argparse.ArgumentParser(prog="python -m benchmarks.nats")
    parser.add_argument("messages", nargs="?", type=int, default=20_000, help="of each contestant in each round")
    asyncio.run(main(NatsCluster.shared().url, max(OF_FASTSTREAM, parser.parse_args().messages)))
