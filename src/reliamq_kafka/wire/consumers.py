"""Consumers that are in no group: they look at a log, or write the first offsets of a group.

Their partitions are assigned by hand, so they cause no rebalance.  Connecting and closing have a time limit here.  Use
`bounded` to limit the calls in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.errors import KafkaError

from reliamq.parts.closing import close_in_time, start_whole
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.connecting import UNREACHABLE, unreachable
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.private import (
    client_of,
    close_whole,
    commit_for_years,
    log_abandoned_commits,
    read_every_record,
    reopen,
)

__all__ = ["ANSWER_SECONDS", "SAFE_READING", "bounded", "log_bounds", "open_consumer", "start", "stop"]

ANSWER_SECONDS = 30.0
SAFE_READING: Mapping[str, object] = {
    "enable_auto_commit": False,
    "auto_offset_reset": "earliest",
    "isolation_level": "read_committed",
}
"""Nothing is committed that was not handled, nothing is skipped, and messages of aborted transactions are not read."""
WHOLE_LOG: Mapping[str, object] = {"isolation_level": "read_uncommitted"}
"""A consumer that handles nothing sees the whole log, and not only the part before the first open transaction."""


@asynccontextmanager
async def bounded(settings: KafkaSettings, what: str, seconds: float = ANSWER_SECONDS) -> AsyncIterator[None]:
    """Raise BrokerUnavailable if the block takes longer than `seconds`, or if the client raises an error in it.

    what: what the block does, for the text of the error.
    """
    try:
        async with asyncio.timeout(seconds):
            yield
    except (KafkaError, OSError) as error:  # a TimeoutError is an OSError
        raise BrokerUnavailable(settings.url, f"{what}: {error!r}") from error


async def log_bounds(consumer: AIOKafkaConsumer, topic: str, partitions: Iterable[int]) -> dict[int, tuple[int, int]]:
    """Return each partition's first offset, and the one after the last record that this consumer can read now.

    Every partition must have a leader.
    """
    places = [TopicPartition(topic, number) for number in partitions]
    first, end = await consumer.beginning_offsets(places), await consumer.end_offsets(places)
    return {place.partition: (first[place], end[place]) for place in places}


async def start(consumer: AIOKafkaConsumer, what: str) -> None:
    """Start a consumer.  After an error, the caller must stop it.  what: its name for the log, such as `a member`."""
    await start_whole(consumer.start(), partial(_stop_started, consumer), what)
    read_every_record(consumer)
    commit_for_years(consumer)
    log_abandoned_commits(consumer)


async def _stop_started(consumer: AIOKafkaConsumer) -> None:
    reopen(consumer)
    await stop(consumer)


async def stop(consumer: AIOKafkaConsumer) -> None:
    """Stop a consumer, with all its connections."""
    await close_whole(consumer.stop(), client_of(consumer))


@asynccontextmanager
async def open_consumer(
    settings: KafkaSettings, group_id: str | None = None, **options: object
) -> AsyncIterator[AIOKafkaConsumer]:
    """Open a consumer that is in no group, and close it at the end of the block.  Raises BrokerUnavailable.

    group_id: the group whose offsets the consumer may write, if any.  options: for aiokafka's consumer.
    """
    consumer = AIOKafkaConsumer(**settings.connection(), group_id=group_id, **{**SAFE_READING, **WHOLE_LOG, **options})
    Failover(client_of(consumer))
    try:
        async with bounded(settings, "connecting"):
            try:
                await start(consumer, "a consumer")
            except UNREACHABLE as error:
                raise await unreachable(settings, error) from error
        yield consumer
    finally:
        await close_in_time(stop(consumer), "a consumer")
