"""Creates consumers that join a consumer group, and puts timeouts on their calls."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any

import aiokafka
from aiokafka import TopicPartition
from aiokafka.errors import IllegalStateError, KafkaError

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import CONSUMER_OPTIONS, start, stop
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.private.client import client_of, close_with_connections
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.private.coordinator import leave_group
from reliamq_kafka.wire.private.fetching import check_fetching

__all__ = [
    "call_with_timeout",
    "check_rebalance_time",
    "create_group_consumer",
    "fetch",
    "join_group",
    "leave",
    "pause_and_resume",
]

HEARTBEATS_PER_SESSION = 20
STOP_SECONDS = 0.5
"""How long a consumer may take to stop before an explicit LeaveGroup request is sent."""
LEAVE_SECONDS = 2.0
LEAVE_ATTEMPTS = 10
"""A LeaveGroup request can time out, or overtake the consumer's JoinGroup request. It is then repeated."""
METADATA_MAX_AGE_SECONDS = 10
"""How often a consumer refreshes its metadata, to notice added partitions and recreated topics."""
OWN_TOPIC_AGE_FACTOR = 3
"""On reliamq's own topics that is only a fallback, because `reliamq repartition` restarts their consumers."""
FETCHER_TIMER_SECONDS = 5
"""How often aiokafka's fetch task wakes without a cause. Responses, polls, seeks and assignments wake it at once."""


def create_group_consumer(
    admin: Admin, settings: KafkaSettings, group: str, assignor: type, *, is_own_topic: bool = False, **options: Any
) -> Consumer:
    """Create a consumer to pass to `join_group`.

    Args:
        admin: Sends the consumer's lookups, and must stay open as long.
        settings: The cluster's settings.
        group: The id of the consumer group.
        assignor: The partition assignment strategy.
        is_own_topic: Whether reliamq manages the topic's partitions.
        **options: Further arguments for `Consumer`.
    """
    session_ms = int(settings.session_timeout_seconds * 1000)
    login = settings.login
    consumer = Consumer(
        **settings.connection(),
        **CONSUMER_OPTIONS,
        **options,
        group_id=group,
        partition_assignment_strategy=(assignor,),
        session_timeout_ms=session_ms,
        heartbeat_interval_ms=session_ms // HEARTBEATS_PER_SESSION,
        rebalance_timeout_ms=int(settings.rebalance_timeout_seconds * 1000),
        max_poll_interval_ms=int(settings.poll_interval_seconds * 1000),
        metadata_max_age_ms=METADATA_MAX_AGE_SECONDS * (OWN_TOPIC_AGE_FACTOR if is_own_topic else 1) * 1000,
        consumer_timeout_ms=FETCHER_TIMER_SECONDS * 1000,
    )
    Failover(client_of(consumer), login, settings.connection(), shared=admin.failover)
    return consumer


async def join_group(consumer: Consumer, topic: str, listener: aiokafka.ConsumerRebalanceListener) -> None:
    """Start a consumer, join its group, and wait for its first assignment.

    The caller must apply a timeout, and stop the consumer after an error or a cancellation. aiokafka's errors are
    not translated.
    """
    # A cancelled start is awaited to its end, so keep it short by subscribing only afterwards.
    await start(consumer, "a group consumer")
    await consumer.join(topic, listener)


async def leave(consumer: Consumer) -> None:
    """Stop a consumer and leave its group, even while a rebalance is waiting for another member."""
    # A LeaveGroup request may open a connection after `stop` has closed the others
    await close_with_connections(_stop_and_leave(consumer), client_of(consumer))


async def _stop_and_leave(consumer: Consumer) -> None:
    stopping = asyncio.ensure_future(stop(consumer))
    try:
        for _ in range(LEAVE_ATTEMPTS):
            await asyncio.wait({stopping}, timeout=STOP_SECONDS)
            if stopping.done():
                break
            with suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(LEAVE_SECONDS):
                    await leave_group(consumer)
    finally:
        await stopping


async def fetch(
    consumer: Consumer, settings: KafkaSettings, group: str, seconds: float, limit: int | None = None
) -> Mapping[TopicPartition, Sequence[Any]]:
    """Wait up to `seconds` for records, or longer during a rebalance, and return up to `limit` of them.

    After `BrokerUnavailable` or a cancellation, the consumer must not be used again: aiokafka counts an interrupted
    call as polling forever, which would hide a hung consumer.

    Raises:
        KafkaError: Fetching failed.
        BrokerUnavailable: A rebalance did not finish in time.
    """
    await asyncio.sleep(0)  # a poll does not yield while it has buffered records, which would delay heartbeats
    check_fetching(consumer)

    # Poll in this task. From the task of `call_with_timeout`, records reach handlers only after the next fetch is sent.
    try:
        async with asyncio.timeout(_rebalance_limit(settings)):
            records: Mapping[TopicPartition, Sequence[Any]] = await consumer.getmany(
                timeout_ms=math.ceil(seconds * 1000), max_records=limit
            )
    except TimeoutError as error:
        raise _rebalance_overdue(settings, group) from error
    return records


def pause_and_resume(consumer: Consumer, topic: str, should_fetch: Mapping[int, bool]) -> bool:
    """Pause and resume partitions, and return whether any partition was newly paused.

    Args:
        consumer: The consumer.
        topic: The topic of the partitions.
        should_fetch: Whether to fetch from each partition, by its number.
    """
    paused = consumer.paused()
    for number, is_wanted in should_fetch.items():
        part = TopicPartition(topic, number)
        with suppress(IllegalStateError):  # the partition is being reassigned
            if is_wanted and part in paused:
                consumer.resume(part)
            elif not is_wanted and part not in paused:
                consumer.pause(part)
    return not consumer.paused() <= paused


async def call_with_timeout[T](settings: KafkaSettings, group: str, call: Coroutine[Any, Any, T]) -> T:
    """Await a call of a consumer in `group`, and raise `BrokerUnavailable` if it outlasts any normal rebalance.

    After that error or a cancellation, the consumer must not be used again.
    """
    task = asyncio.ensure_future(call)
    try:
        finished, _ = await asyncio.wait({task}, timeout=_rebalance_limit(settings))
    finally:
        task.cancel()

    if not finished:
        raise _rebalance_overdue(settings, group)
    return task.result()


def check_rebalance_time(settings: KafkaSettings, group: str, began_at: float) -> None:
    """Raise `BrokerUnavailable` if a rebalance that began at this monotonic time has outlasted any normal one."""
    if time.monotonic() - began_at > _rebalance_limit(settings):
        raise _rebalance_overdue(settings, group)


def _rebalance_limit(settings: KafkaSettings) -> float:
    # aiokafka waits for a rebalance indefinitely. If the rebalance never ends, the consumer must be replaced.
    return 2 * settings.rebalance_timeout_seconds + settings.session_timeout_seconds


def _rebalance_overdue(settings: KafkaSettings, group: str) -> BrokerUnavailable:
    seconds = _rebalance_limit(settings)
    return settings.unavailable(f"group {group} has not finished rebalancing after {seconds} s")
