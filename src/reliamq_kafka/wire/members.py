"""Makes the consumers that are members of a group, and limits the time of their calls."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import aiokafka
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.errors import IllegalStateError, KafkaError

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.consumers import SAFE_READING, start, stop
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.private import check_fetching, client_of, leave_group, subscribe

__all__ = ["answered_in_time", "fetch", "fetch_only", "join_group", "leave", "new_member"]

T = TypeVar("T")
HEARTBEATS_PER_SESSION = 20
USUAL_SECONDS, LEAVE_SECONDS = 0.5, 2.0
NEWS_SECONDS = 10
"""How often a member asks whether partitions were added, or a missing topic is back."""


def new_member(settings: KafkaSettings, group: str, assignor: type, **options: object) -> AIOKafkaConsumer:
    """Return a consumer that `join_group` makes a member of its group.

    group: its name on Kafka.  assignor: the client's class that distributes the partitions.
    options: for the client's consumer.
    """
    session = int(settings.session_timeout_seconds * 1000)
    consumer = AIOKafkaConsumer(
        **settings.connection(),
        **SAFE_READING,
        **options,
        group_id=group,
        partition_assignment_strategy=(assignor,),
        session_timeout_ms=session,
        heartbeat_interval_ms=session // HEARTBEATS_PER_SESSION,
        rebalance_timeout_ms=int(settings.rebalance_timeout_seconds * 1000),
        max_poll_interval_ms=int(settings.poll_interval_seconds * 1000),
        metadata_max_age_ms=NEWS_SECONDS * 1000,
    )
    Failover(client_of(consumer))
    return consumer


async def join_group(consumer: AIOKafkaConsumer, topic: str, listener: aiokafka.ConsumerRebalanceListener) -> None:
    """Start a consumer as a member of its group, and wait until the group has distributed its partitions.

    The caller must limit the time, and stop the consumer after an error or a cancellation.  Raises the client's errors.
    """
    # It starts without a topic first, because that is short, and a cancelled start is waited for
    await start(consumer, "a member")
    await subscribe(consumer, topic, listener)


async def leave(consumer: AIOKafkaConsumer) -> None:
    """Stop a member's consumer, and tell the group that it leaves, also if the group waits for another member."""
    stopping = asyncio.ensure_future(stop(consumer))
    try:
        await asyncio.wait({stopping}, timeout=USUAL_SECONDS)
        if not stopping.done():
            with suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(LEAVE_SECONDS):
                    await leave_group(consumer)
    finally:
        await stopping


async def fetch(
    consumer: AIOKafkaConsumer, settings: KafkaSettings, group: str, seconds: float, limit: int | None = None
) -> Mapping[TopicPartition, Sequence[Any]]:
    """Wait up to `seconds` for records, and return up to `limit` of them.  Raises KafkaError, BrokerUnavailable.

    Each is a `ConsumerRecord`, unless the consumer was made with `WholeRecords`.
    While the group distributes its partitions, this waits longer.
    """
    check_fetching(consumer)
    reading = consumer.getmany(timeout_ms=int(seconds * 1000) + 1, max_records=limit)
    found: Mapping[TopicPartition, Sequence[Any]] = await answered_in_time(settings, group, reading)
    return found


def fetch_only(consumer: AIOKafkaConsumer, topic: str, wanted: Mapping[int, bool]) -> bool:
    """Pause and resume partitions of a topic, and return whether one was paused that was not before.

    wanted: whether to fetch from a partition, by its number.
    """
    paused = consumer.paused()
    for number, is_wanted in wanted.items():
        part = TopicPartition(topic, number)
        with suppress(IllegalStateError):  # the partition is changing hands
            if is_wanted and part in paused:
                consumer.resume(part)
            elif not is_wanted and part not in paused:
                consumer.pause(part)
    return not consumer.paused() <= paused


async def answered_in_time(settings: KafkaSettings, group: str, call: Coroutine[Any, Any, T]) -> T:
    """Return the result of `call`, a call of a member's consumer.  Raises BrokerUnavailable if it takes too long.

    After that error or a cancellation, the consumer must not be used any more.  group: for the text of the error.
    """
    # The client waits without end for a rebalance.  If that does not end, another client must take its place
    patience = 2 * settings.rebalance_timeout_seconds + settings.session_timeout_seconds
    calling = asyncio.ensure_future(call)
    try:
        finished, _ = await asyncio.wait({calling}, timeout=patience)
    finally:
        calling.cancel()  # the client counts a broken call as work for ever, so nobody would notice that it hangs
    if not finished:
        raise BrokerUnavailable(settings.url, f"group {group} has settled on nothing for {patience} s")
    return calling.result()
