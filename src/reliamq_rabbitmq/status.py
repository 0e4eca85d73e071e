"""Reports the backlog of consumer groups. The broker counts ready messages, and consumers report unacknowledged ones.

A quorum queue's first message cannot be inspected without consuming it, which would count as a delivery. A message's
age is therefore known only while a consumer holds it. For ready messages, the reader reports how long it has observed
the backlog.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import chain

from aiormq.exceptions import ChannelAccessRefused, ChannelNotFoundEntity
from pamqp.commands import Exchange, Queue

from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import GroupStatus, MemberStatus, TopicSpec
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.dead_letters import count_by_group
from reliamq_rabbitmq.catalog.maintenance import (
    borrow_connections,
)
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, count_partitions, exchange_exists
from reliamq_rabbitmq.consuming.member_list import JSON, NO_HEADERS
from reliamq_rabbitmq.consuming.reports import ConsumerReport, PartitionReport, status_request
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, Received
from reliamq_rabbitmq.wire.channel_pool import ChannelPool
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.concurrency import map_concurrently
from reliamq_rabbitmq.wire.connection import await_replies, await_reply, temporary_channel, translate_errors
from reliamq_rabbitmq.wire.frames import Outgoing

__all__ = ["GroupStats", "QueueStats", "RabbitmqStatus", "open_status"]

logger = logging.getLogger("reliamq.rabbitmq")
REPORT_TIMEOUT_SECONDS = 1.0
"""How long to wait for consumers' reports. Consumers of version 0.1 and those on blocked connections never reply."""
LISTING_TIMEOUT_SECONDS = 4.0
"""The same for reports with message ids. Workers are busy after a loss, and no repair can start without them."""
MAX_DEAD_LETTERS_TO_SCAN = 1_000
"""All groups share one dead-letter queue, so counting by group means reading it. A longer queue is not read."""
SCAN_TIMEOUT_SECONDS = 3.0
RECOUNT_SECONDS = 60.0
"""The queue is read this often even if its length is unchanged, because one dead letter may have replaced another."""
LEADER_TIMEOUT_SECONDS = 0.25
"""RabbitMQ waits this long for a quorum queue's leader, and then reports no messages and no consumers."""


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The broker's counts of a queue's ready messages and consumers, and how long it took to report them."""

    ready: int
    consumers: int
    seconds: float = 0.0

    @property
    def may_have_timed_out(self) -> bool:
        return not self.ready and not self.consumers and self.seconds >= LEADER_TIMEOUT_SECONDS


EMPTY = QueueStats(0, 0)


@dataclass(slots=True)
class GroupStats:
    """The data that one status request collects about a consumer group.

    Attributes:
        queues: The counts of each partition's queue, by partition number.
        reports: The reports of the group's consumers.
    """

    topic: str
    name: str
    queues: Sequence[QueueStats]
    reports: list[ConsumerReport] = field(default_factory=list)

    @property
    def partitions(self) -> Mapping[int, PartitionReport]:
        return {
            partition_report.partition: partition_report
            for report in self.reports
            for partition_report in report.partitions
        }

    @property
    def has_consumers(self) -> bool:
        return any(queue.consumers for queue in self.queues)

    @property
    def all_reported(self) -> bool:
        """Whether every consumer has reported its unacknowledged messages."""
        expected = max((report.members for report in self.reports), default=0)
        consumed = {partition for partition, queue in enumerate(self.queues) if queue.consumers}
        return len(self.reports) >= expected and consumed <= self.partitions.keys()

    @property
    def unreported(self) -> int:
        """The number of ready messages in partitions that no consumer has reported on."""
        return sum(queue.ready for partition, queue in enumerate(self.queues) if partition not in self.partitions)

    @property
    def is_exact(self) -> bool:
        """Whether every consumer has reported, and the broker counts a consumer for each partition that was reported.

        The broker reports a slow queue as empty and without consumers, so its counts alone may be wrong.
        """
        consumed = {partition for partition, queue in enumerate(self.queues) if queue.consumers}
        has_slow_queue = any(queue.may_have_timed_out for queue in self.queues)
        return self.all_reported and self.partitions.keys() <= consumed and not has_slow_queue


class RabbitmqStatus:
    """Reports the backlog of consumer groups; see `reliamq.spi.StatusReader`."""

    def __init__(self, settings: RabbitmqSettings, connection: Connection, pool: ChannelPool) -> None:
        self._settings = settings
        self._connection = connection
        self._pool = pool

        # The broker logs an error for each passive declare of something that does not exist, so results are cached
        self._partition_counts: dict[tuple[str, str], int] = {}
        self._may_have_delay_queues = True

        # For each group with unreported ready messages: since when their count has not fallen, and that count
        self._unreported: dict[tuple[str, str], tuple[float, int]] = {}
        self._dead_letters = _DeadLetterCount(connection, settings)

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""
        names.check_specs(topics)
        with translate_errors(self._settings, "reading the status", at_startup=True):
            groups = await self.read_groups(topics)
            has_delayed_retries = await self._has_delayed_retries(groups)
            await self._dead_letters.update(*await self.read_queues([names.DEAD_LETTERS]) or [EMPTY])
        return [self._build_status(group, has_delayed_retries) for group in groups]

    # --- collecting ------------------------------------------------------------------------------------------------

    async def read_groups(self, topics: Sequence[TopicSpec], *, with_ids: bool = False) -> Sequence[GroupStats]:
        """Return the counts of each declared group and its consumers' reports, optionally with message ids."""
        wanted = [(spec, group.name) for spec in topics for group in spec.groups]
        known = await self._read_known_groups(wanted)

        async def read(key: tuple[TopicSpec, str]) -> GroupStats:
            spec, group = key
            return known.get((spec.name, group)) or await self._read_group(spec, group)

        groups = [group for group in await map_concurrently(self._connection, read, wanted) if group.queues]
        await self._collect_reports([group for group in groups if group.has_consumers], with_ids=with_ids)
        return groups

    async def _read_known_groups(self, groups: Sequence[tuple[TopicSpec, str]]) -> Mapping[tuple[str, str], GroupStats]:
        """Read all groups with a cached number of partitions at once. Return none if any of them has changed."""
        markers = []
        queues: dict[tuple[str, str], list[str]] = {}
        for spec, group in groups:
            if count := self._partition_counts.get((spec.name, group)):
                markers.append(names.partition_count_exchange(spec.name, group, count))
                queues[spec.name, group] = [
                    names.source_queue(spec.name, group, partition, spec.foreign) for partition in range(count)
                ]
        if not queues:
            return {}

        try:
            async with temporary_channel(self._connection, self._settings) as channel:
                lookups = [Exchange.Declare(exchange=marker, passive=True) for marker in markers]
                await await_replies(channel, lookups, self._settings.request_timeout_seconds)
                stats = await self._read_queues(channel, list(chain.from_iterable(queues.values())))
        except ChannelNotFoundEntity, ChannelAccessRefused:  # `_read_group` handles these
            return {}
        return {key: GroupStats(*key, [stats[queue] for queue in queues[key]]) for key in queues}

    async def _read_group(self, spec: TopicSpec, group: str) -> GroupStats:
        topic = spec.name
        count = self._partition_counts.pop((topic, group), 0)
        marker = names.partition_count_exchange(topic, group, count)  # it is deleted when partitions are added
        if not count or not await exchange_exists(self._connection, self._settings, marker):
            count = await count_partitions(self._connection, self._settings, topic, group)

        queues = [names.source_queue(topic, group, partition, spec.foreign) for partition in range(count)]
        if stats := await self.read_queues(queues):
            self._partition_counts[topic, group] = count
            return GroupStats(topic, group, stats)

        # A queue is missing, so read them one by one
        return GroupStats(topic, group, [(await self.read_queues([queue]) or [EMPTY])[0] for queue in queues])

    async def _has_delayed_retries(self, groups: Sequence[GroupStats]) -> bool:
        """Return whether the delay queues hold any message. They do not exist before the first delayed retry."""
        if not (
            self._may_have_delay_queues or any(report.uses_delay_queues for group in groups for report in group.reports)
        ):
            return False
        delay_queues = await self.read_queues([names.delay_queue(step) for step in range(names.DELAY_QUEUE_COUNT)])
        self._may_have_delay_queues = bool(delay_queues)
        return any(step.ready for step in delay_queues)

    async def read_queues(self, queues: Sequence[str]) -> Sequence[QueueStats]:
        """Return the broker's counts for these queues, or an empty sequence if any of them does not exist."""
        try:
            async with temporary_channel(self._connection, self._settings) as channel:
                return list((await self._read_queues(channel, queues)).values())
        except ChannelNotFoundEntity as error:
            if NO_QUEUE not in str(error):
                raise
            return ()

    async def _read_queues(self, channel: Channel, queues: Sequence[str]) -> dict[str, QueueStats]:
        asked_at = time.monotonic()
        lookups = [Queue.Declare(queue=queue, passive=True) for queue in queues]
        replies = await await_replies(channel, lookups, self._settings.request_timeout_seconds)
        seconds = time.monotonic() - asked_at

        stats: dict[str, QueueStats] = {}
        for queue, reply in zip(queues, replies, strict=True):
            stats[queue] = QueueStats(reply.message_count or 0, reply.consumer_count or 0, seconds)
            if len(queues) > 1 and stats[queue].may_have_timed_out:  # that was the time for all queues
                stats |= await self._read_queues(channel, [queue])
        return stats

    async def _collect_reports(self, groups: Sequence[GroupStats], *, with_ids: bool) -> None:
        """Request a report from each consumer of these groups, and add the reports to the groups."""
        if not groups:
            return

        by_exchange = {names.members_exchange(group.topic, group.name): group for group in groups}
        awaited = set(by_exchange)
        all_reported = asyncio.Event()

        def on_report(received: Received) -> None:
            try:
                report = ConsumerReport.decode(received.body)
                group = by_exchange[report.exchange]
                group.reports.append(report)
            except (ValueError, TypeError, KeyError) as error:
                logger.warning("ignoring a malformed status report: %r", error)
                return

            if group.all_reported:
                awaited.discard(report.exchange)
            else:
                awaited.add(report.exchange)
            if not awaited:
                all_reported.set()

        queue = f"reliamq.status-{uuid.uuid4()}"
        seconds = self._settings.request_timeout_seconds
        async with temporary_channel(self._connection, self._settings) as channel:
            await await_reply(channel.queue_declare(queue, exclusive=True, auto_delete=True), seconds)
            await await_reply(
                channel.consume(queue, prefetch=None, on_delivery=on_report, cancelled=all_reported.set), seconds
            )
            with suppress(TimeoutError):  # for example, a resource alarm blocks publishing
                async with asyncio.timeout(LISTING_TIMEOUT_SECONDS if with_ids else REPORT_TIMEOUT_SECONDS):
                    writer = await self._pool.get(time.monotonic() + seconds)
                    body = status_request(queue, with_ids=with_ids)
                    requests = [Outgoing(exchange, "", JSON, NO_HEADERS, body) for exchange in by_exchange]
                    await writer.publish(requests, deadline=time.monotonic() + seconds)
                    await all_reported.wait()

    # --- evaluating ------------------------------------------------------------------------------------------------

    def _build_status(self, group: GroupStats, has_delayed_retries: bool) -> GroupStatus:
        """Return a group's status. The delay queues are shared, so any message there makes some counts estimates."""
        partitions = group.partitions.values()
        dead = self._dead_letters
        inexact = {
            "unfinished": has_delayed_retries or not group.is_exact,
            "oldest_seconds": group.unreported or not group.is_exact,
            "retrying": has_delayed_retries or group.unreported or not group.all_reported,
            "dead_letters": not dead.is_current,
            "members": not group.all_reported,
        }
        return GroupStatus(
            group.topic,
            group.name,
            unfinished=sum(queue.ready for queue in group.queues) + sum(partition.messages for partition in partitions),
            oldest_seconds=self._oldest_age(group),
            retrying=sum(partition.retrying for partition in partitions),
            dead_letters=None if dead.by_group is None else dead.by_group[group.topic, group.name],
            members=tuple(MemberStatus(report.name, _partitions_of(report)) for report in sorted(group.reports)),
            estimates=frozenset(name for name, is_estimate in inexact.items() if is_estimate),
        )

    def _oldest_age(self, group: GroupStats) -> float | None:
        """Return the age of the group's oldest message, as far as it is known.

        For ready messages in unreported partitions, the age is how long this reader has observed them. That time
        restarts whenever their count falls.
        """
        key = (group.topic, group.name)
        now = time.time()
        times = [partition.oldest for partition in group.partitions.values() if partition.oldest is not None]

        since, before = self._unreported.pop(key, (now, 0))
        if group.unreported >= before > 0:
            times.append(since)
        if group.unreported:  # if the count has fallen, a consumer that does not report is handling them
            self._unreported[key] = since if group.unreported >= before else now, group.unreported

        return max(0.0, now - min(times)) if times else None


class _DeadLetterCount:
    """Counts the dead letters.

    Attributes:
        by_group: The count for each (topic, group), or None if it is unknown.
        is_current: Whether the last update confirmed these counts.
    """

    def __init__(self, connection: Connection, settings: RabbitmqSettings) -> None:
        self._connection = connection
        self._settings = settings
        self._backoff = RetryDelay(first=5.0, ceiling=300.0)
        self._retry_at = 0.0
        self._confirmed_at = 0.0
        self._counted_at = 0.0
        self._total = 0
        self.by_group: Counter[tuple[str, str]] | None = None
        self.is_current = False

    async def update(self, queue: QueueStats) -> None:
        """Recount by group if the counts are outdated or missing."""
        now = time.monotonic()
        if queue.consumers or queue.may_have_timed_out:  # the ready count is too low while another process reads
            self.is_current = False
            if now - self._confirmed_at >= RECOUNT_SECONDS:
                self.by_group = None
            return

        if not self.is_current or queue.ready != self._total or now - self._counted_at >= RECOUNT_SECONDS:
            self.by_group = await self._count(queue.ready)
            self.is_current = self.by_group is not None
            self._total = queue.ready
            self._counted_at = now
        self._confirmed_at = now

    async def _count(self, total: int) -> Counter[tuple[str, str]] | None:
        """Read the queue, or return None if it is too long or too slow."""
        if not total:
            return Counter()
        if total > MAX_DEAD_LETTERS_TO_SCAN or time.monotonic() < self._retry_at:
            return None

        try:
            async with asyncio.timeout(SCAN_TIMEOUT_SECONDS):
                counts = await count_by_group(self._connection, self._settings, total)
        except TimeoutError:
            self._retry_at = time.monotonic() + self._backoff.longer()
            return None

        self._backoff.reset()
        return counts


def _partitions_of(report: ConsumerReport) -> tuple[int, ...]:
    return tuple(sorted(partition_report.partition for partition_report in report.partitions))


@asynccontextmanager
async def open_status(settings: RabbitmqSettings) -> AsyncIterator[RabbitmqStatus]:
    """Connect for the `with` block, to read the status of groups. Raises BrokerUnavailable or NotPermitted."""
    async with borrow_connections(settings) as (connection, pool):
        yield RabbitmqStatus(settings, connection, pool)
