"""Standalone consumers, which inspect a log or commit a group's initial offsets.

Their partitions are assigned manually, so they never cause a rebalance. Connecting and closing have timeouts; wrap
other calls in `bounded`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from aiokafka.errors import KafkaError

from reliamq.parts.closing import close_in_time, start_whole
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.diagnosis import UNREACHABLE, unreachable
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.private.client import client_of, close_with_connections
from reliamq_kafka.wire.private.consumer import Consumer

__all__ = ["CONSUMER_OPTIONS", "TIMEOUT_SECONDS", "bounded", "open_consumer", "start", "stop"]

TIMEOUT_SECONDS = 30.0
CONSUMER_OPTIONS: Mapping[str, Any] = {
    "enable_auto_commit": False,
    "auto_offset_reset": "earliest",
    "isolation_level": "read_committed",
}
"""Never commit an unhandled record, never skip a record, and never read records of aborted transactions."""
INSPECTION_OPTIONS: Mapping[str, Any] = {"isolation_level": "read_uncommitted"}
"""A consumer that only inspects a log reads up to the high watermark, not just to the last stable offset."""


@asynccontextmanager
async def bounded(settings: KafkaSettings, operation: str, seconds: float = TIMEOUT_SECONDS) -> AsyncIterator[None]:
    """Raise `BrokerUnavailable` if the block times out or aiokafka raises an error in it.

    Args:
        settings: The cluster's settings.
        operation: What the block does, for the error message.
        seconds: The timeout.
    """
    try:
        async with asyncio.timeout(seconds):
            yield
    except (KafkaError, OSError) as error:  # a TimeoutError is an OSError
        raise settings.unavailable(f"{operation}: {error!r}") from error


async def start(consumer: Consumer, label: str) -> None:
    """Start a consumer, which `label` names in the log. After an error, the caller must stop the consumer."""
    await start_whole(consumer.start(), partial(_stop_started, consumer), label)


async def _stop_started(consumer: Consumer) -> None:
    consumer.reset_closed()
    await stop(consumer)


async def stop(consumer: Consumer) -> None:
    """Stop a consumer and close all its connections."""
    await close_with_connections(consumer.stop(), client_of(consumer))


@asynccontextmanager
async def open_consumer(
    settings: KafkaSettings, group_id: str | None = None, **options: Any
) -> AsyncIterator[Consumer]:
    """Open a standalone consumer for the duration of the block.

    Args:
        settings: The cluster's settings.
        group_id: The consumer group whose offsets it may commit. It does not join the group.
        **options: Further arguments for `AIOKafkaConsumer`.

    Raises:
        BrokerUnavailable: The cluster is unreachable.
    """
    login = settings.login
    consumer = Consumer(
        **settings.connection(), group_id=group_id, **{**CONSUMER_OPTIONS, **INSPECTION_OPTIONS, **options}
    )
    Failover(client_of(consumer), login, settings.connection())
    try:
        async with bounded(settings, "connecting"):
            try:
                await start(consumer, "a consumer")
            except UNREACHABLE as error:
                raise await unreachable(settings, error) from error
        yield consumer
    finally:
        await close_in_time(stop(consumer), "a consumer")
