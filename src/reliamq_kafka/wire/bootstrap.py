"""Gets the list of brokers from the bootstrap servers, without waiting for an unresponsive one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from typing import Any

from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaError
from aiokafka.protocol.metadata import MetadataRequest

from reliamq_kafka.wire.client_log import client_logger

__all__ = ["request_brokers"]

logger = logging.getLogger("reliamq.kafka")

Address = tuple[str, int]
Connect = Callable[[str, int], Awaitable[AIOKafkaConnection]]
STAGGER_SECONDS = 2.0
"""After this time without a connection, the next server is tried too."""


async def request_brokers(servers: Sequence[Address], connect: Connect) -> Any:
    """Return a Metadata response without topics, or None if no server answers."""
    for address in servers:
        try:
            with closing(await _connect_to_any(address, servers, connect)) as connection:
                return await connection.send(MetadataRequest([]))
        except (KafkaError, OSError) as error:
            client_logger.error("bootstrap server %s:%s is unavailable: %r", *address, error)
    return None


async def _connect_to_any(first: Address, servers: Sequence[Address], connect: Connect) -> AIOKafkaConnection:
    """Connect to a bootstrap server, or to another one if that is much faster. Raises the first server's error."""

    async def connect_after(seconds: float, address: Address) -> AIOKafkaConnection:
        await asyncio.sleep(seconds)
        return await connect(*address)

    others = [address for address in servers if address != first]
    attempts = [
        asyncio.create_task(connect_after(index * STAGGER_SECONDS, address), name="Kafka bootstrap")
        for index, address in enumerate([first, *others])
    ]

    chosen = None
    try:
        while not (finished := [task for task in attempts if _has_succeeded(task)]) and not attempts[0].done():
            await asyncio.wait([task for task in attempts if not task.done()], return_when=asyncio.FIRST_COMPLETED)
        chosen = finished[0] if finished else attempts[0]
        return chosen.result()
    finally:
        for task in attempts:
            if task is not chosen:
                task.cancel()
                task.add_done_callback(_close_unused)


def _has_succeeded(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None


def _close_unused(attempt: asyncio.Task[AIOKafkaConnection]) -> None:
    if _has_succeeded(attempt):
        attempt.result().close()
    elif not attempt.cancelled():
        logger.debug("cannot connect to a bootstrap server: %r", attempt.exception())
