"""A publisher or consumer that tests can kill: `process.py publish|consume|fork URL ...`.

It reports its progress in unbuffered lines of JSON.
"""

from __future__ import annotations

import asyncio
import contextvars
import json
import os
import sys
import time
import warnings
from datetime import UTC, datetime, timedelta
from pathlib import Path

import anyio

from reliamq.spi import Ack, Confirmation, Message
from reliamq_embedded.backend import EmbeddedBackend

PAUSE = timedelta(seconds=0.5)


def report(*values: object) -> None:
    os.write(1, json.dumps(values).encode() + b"\n")


def order(name: str, number: int, keys: int) -> Message:
    return Message(
        topic="orders",
        body=b"x" * 200,
        id=f"{name}-{number}",
        type="OrderPlaced",
        source="tests",
        time=datetime.now(UTC),
        key=f"{name}-{number % keys}".encode(),
        sequence=number,
    )


async def publish(url: str, name: str, messages: int, batch: int) -> None:
    """Publish, two batches at a time, and report the id of each message that was confirmed."""
    async with EmbeddedBackend(url).publisher() as publisher, anyio.create_task_group() as tasks:

        async def send(first: int, keys: int) -> None:
            for start in range(first, messages, 2 * batch):
                part = [order(name, number, keys) for number in range(start, min(start + batch, messages))]
                outcomes = await publisher.send(part, deadline=time.monotonic() + 60)
                assert all(isinstance(outcome, Confirmation) for outcome in outcomes), outcomes
                report(*(outcome.message_id for outcome in outcomes))

        tasks.start_soon(send, 0, 3)
        tasks.start_soon(send, batch, 3)


async def consume(url: str, lease_seconds: float, settle: bool) -> None:
    """Report and settle each delivery. Exit when idle after the file `finished` has appeared beside the broker."""
    lease = timedelta(seconds=lease_seconds)
    finished = Path(url.removeprefix("embedded:///")).with_name("finished")
    async with EmbeddedBackend(url).subscription("orders", "g", lease=lease) as consumer:
        report("ready")
        while (deliveries := await consumer.receive(50, max_bytes=1 << 20, wait=PAUSE)) or not finished.exists():
            if not deliveries:
                continue
            now = time.monotonic_ns()
            report(
                *(
                    (delivery.message.id, (delivery.message.key or b"").decode(), delivery.message.sequence, now)
                    for delivery in deliveries
                )
            )
            if not settle:
                await anyio.sleep(3600)
            late = await consumer.settle([Ack(delivery) for delivery in deliveries])
            assert not late, late


async def fork(url: str) -> None:
    """Fork while the broker is open; the child publishes with the backend that it inherited."""
    backend = EmbeddedBackend(url)

    async def send(name: str) -> None:
        async with backend.publisher() as publisher:
            outcomes = await publisher.send([order(name, 0, 1)], deadline=time.monotonic() + 30)
            assert isinstance(outcomes[0], Confirmation), outcomes

    async with backend.publisher():
        await send("before")
        # Forking with threads is intended. -W error makes this warning an exception
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
        child = os.fork()
        if child == 0:
            asyncio.events._set_running_loop(None)  # the parent's loop is not the child's
            contextvars.Context().run(anyio.run, send, "child")  # nor is it in an event loop
            os._exit(0)
        _, status = await anyio.to_thread.run_sync(os.waitpid, child, 0)
        assert status == 0
        await send("after")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["publish", url, name, messages, batch]:
            anyio.run(publish, url, name, int(messages), int(batch))
        case ["consume", url, lease_seconds, settle]:
            anyio.run(consume, url, float(lease_seconds), settle == "settle")
        case ["fork", url]:
            anyio.run(fork, url)
        case _:
            sys.exit(2)
