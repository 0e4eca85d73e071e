"""Receives and settles the messages of one topic, as one consumer in a consumer group.

Auto-commit is off. A settlement updates its partition's window, and `settle` returns once the progress of the windows
is committed (C1). Joining and leaving the group are handled by the membership.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Collection, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from typing import cast

from aiokafka.errors import KafkaError

from reliamq.parts.attempts import Attempts
from reliamq.parts.shares import PostponingSubscription, foreign_message, present
from reliamq.parts.window import Entry
from reliamq.runtime.sharing import Shared
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import (
    NO_FOREIGN,
    BrokerUnavailable,
    Confirmation,
    Delivery,
    Foreign,
    Message,
    NotPermitted,
    return_topic,
)
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.internal_topics import DEAD_LETTERS_TOPIC, DELAYS_TOPIC
from reliamq_kafka.catalog.permissions import MissingAcl, missing_acls_to_use, not_permitted
from reliamq_kafka.consuming.assignor import Workload
from reliamq_kafka.consuming.commits import MembershipLost
from reliamq_kafka.consuming.external import ExternalMembership, ExternalRecord
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.consuming.window import Fetched, PartitionWindow
from reliamq_kafka.delays.queue import DelayedRetry, DelayQueue
from reliamq_kafka.delays.state import group_of
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import Admin, group_id
from reliamq_kafka.wire.concurrency import both, map_concurrently
from reliamq_kafka.wire.records import message_of, readable, record_of, time_of
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["KafkaSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.kafka")
POSTPONE_SECONDS = 10.0
FIRST_PARTITION = 0


class KafkaSubscription(PostponingSubscription[PartitionWindow, Fetched]):
    """Receives messages as a member of a consumer group, and commits their settlements."""

    _allows_long_waits = True  # see `reliamq.runtime.long_waits`

    def __init__(
        self,
        membership: Membership,
        delays: DelayQueue,
        topic: str,
        group: str,
        lease: timedelta,
        declarations: Declarations,
    ) -> None:
        super().__init__(membership, membership.windows, group, lease, logger)
        self._membership = membership
        self._delays = delays
        self._topic = topic
        self._declarations = declarations
        self._blocked = asyncio.Event()

    @property
    def joined(self) -> bool:
        """Whether this consumer is in its group, on a topic that the cluster has not lost."""
        return super().joined and not self._membership.is_cut_off and self._topic not in self._declarations.lost

    def message(self, partition: PartitionWindow, entry: Entry[Fetched]) -> tuple[Message, str]:
        """Return a record's message, and its position as `partition/offset`."""
        record = entry.content
        position = f"{partition.number}/{entry.position}"
        if isinstance(record, Message):
            return record, position
        try:
            return message_of(self._topic, record.key, record.value, record.headers), position
        except KeyError, ValueError:  # an undecodable record is delivered as it is (C11)
            message = foreign_message(self._topic, position, "kafka", record.value or b"", readable(record.headers))
            return replace(message, key=record.key, time=time_of(record.timestamp)), position

    # --- receiving -------------------------------------------------------------------------------------------------

    def _take(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Take deliveries as the base class does, but skip messages that are addressed to another group."""
        taken = super()._take(limit, max_bytes)
        needs_limit = not taken and any(partition.needs_limit for partition, _ in self._open())
        if (read_ahead := self._membership.read_ahead) is not None:
            read_ahead.update(is_starved=not taken and self._membership.is_sure and not needs_limit)

        # Such a message, for example another group's delayed retry, counts as finished for this group.
        addressed = [delivery for delivery in taken if delivery.message.only_group is None or self._is_ours(delivery)]
        if len(addressed) < len(taken):
            for delivery in taken:
                if not self._is_ours(delivery) and (held := self._held(delivery)):
                    _, window, entry = held
                    window.finish(entry)
            self._membership.changed.set()  # there may be more behind these
            self._membership.commits.request()  # on an idle topic, nothing else would trigger a commit
        elif needs_limit:
            self._blocked.set()
        return addressed

    def _is_ours(self, delivery: Delivery) -> bool:
        """Return False for another group's message, and for a retry of a deleted group that had this group's name."""
        if delivery.message.only_group != self._group:
            return delivery.message.only_group is None

        predecessor = self._membership.predecessor
        if predecessor is None or (held := self._held(delivery)) is None:
            return True

        partition, _, entry = held
        record = entry.content
        if isinstance(record, Message) or group_of(record.headers) != self._group:
            return True
        return not predecessor.owns(self._topic, partition.number, record.offset, record.timestamp)

    async def raise_limits(self) -> None:
        """Commit whenever a window must raise its committed delivery limit to deliver more. Runs until cancelled."""
        while True:
            await self._blocked.wait()
            self._blocked.clear()
            try:
                await self._membership.commits.commit()
            except MembershipLost:
                continue
            except BrokerUnavailable as error:
                self._membership.fail("the next messages cannot be delivered", error)
            self._membership.changed.set()

    @property
    def withholds(self) -> bool:
        """Whether new messages are held back until the worker settles some of its deliveries."""
        # This happens while the commit metadata has no room for more attempt counts.
        return any(window.is_crowded for window in self._membership.windows.values())

    # --- settling --------------------------------------------------------------------------------------------------

    async def write(self, partitions: Collection[PartitionWindow]) -> Collection[PartitionWindow]:
        """Commit the progress of these partitions, and return those that this consumer had already lost."""
        versions = [(window, window.version) for window in partitions]
        if versions:
            with suppress(MembershipLost):
                await self._membership.commits.commit()
        return [window for window, version in versions if window.written < version]

    async def postpone(
        self, leaving: Mapping[Hashable, tuple[PartitionWindow, Fetched, Attempts, timedelta]]
    ) -> Collection[object]:
        """Move retries with long delays to the delay topic, and return the receipts of those that were stored."""
        # This lets the committed offset advance past them (C6).
        batch = [self._delayed_retry(*retry[1:]) for retry in leaving.values()]
        try:
            outcomes = await self._delays.postpone(batch, deadline=time.monotonic() + POSTPONE_SECONDS)
        except (BrokerUnavailable, NotPermitted) as error:
            logger.warning("group '%s': cannot use the delay topic; retries wait in place: %s", self._group, error)
            return ()
        return {
            receipt for receipt, outcome in zip(leaving, outcomes, strict=True) if isinstance(outcome, Confirmation)
        }

    def _delayed_retry(self, fetched: Fetched, attempts: Attempts, delay: timedelta) -> DelayedRetry:
        record = record_of(fetched) if isinstance(fetched, Message) else fetched
        return DelayedRetry(self._topic, self._group, record, attempts, delay)


class ExternalSubscription(KafkaSubscription):
    """Receives messages from an external topic, and never writes to that topic (C13)."""

    def message(self, partition: PartitionWindow, entry: Entry[Fetched]) -> tuple[Message, str]:
        """Return the message that was decoded when its record was fetched, and its position as `partition/offset`."""
        return cast(ExternalRecord, entry.content).message, f"{partition.number}/{entry.position}"

    def _delayed_retry(self, fetched: Fetched, attempts: Attempts, delay: timedelta) -> DelayedRetry:
        record = cast(ExternalRecord, fetched).as_own()
        return DelayedRetry(return_topic(self._topic), self._group, record, attempts, delay)


async def trim_periodically(membership: Membership, admin: Admin, settings: KafkaSettings, topic: str) -> None:
    """Periodically delete old messages that every group has finished, while this consumer owns partition 0 (C9)."""
    while True:
        await asyncio.sleep(settings.trim_interval_seconds)
        if FIRST_PARTITION not in membership.windows:  # its owner does the trimming
            continue

        try:
            removed = await trim_topic(admin, settings, topic)
        except Exception as error:  # keeping records longer loses nothing
            logger.warning("cannot trim topic %s; retrying later: %r", topic, error)
        else:
            if count := sum(removed.values()):
                logger.info("topic %s: removed %d finished records", topic, count)


async def _check_acls(admin: Admin, settings: KafkaSettings, topic: str, group: str, *, is_external: bool) -> None:
    """Raise `NotPermitted` if this user lacks an ACL to consume a topic in the consumer group with this id."""
    try:
        async with asyncio.timeout(settings.request_timeout_seconds):
            (access, cluster), operations = await both(
                admin.describe_access([topic, DEAD_LETTERS_TOPIC, DELAYS_TOPIC]),
                map_concurrently(admin.group_operations, (group, DELAYS_TOPIC)),
            )
    except KafkaError, OSError, BrokerUnavailable:  # the consumer waits for the cluster anyway
        return

    def missing_on(name: str, *needed: str) -> list[MissingAcl]:
        return missing_acls_to_use(name, access[name], cluster, *needed)

    groups = {
        name: [] if "Read" in allowed else [MissingAcl(["Read"], f"group '{name}'")]
        for name, allowed in zip((group, DELAYS_TOPIC), operations, strict=True)
    }
    if missing := [*missing_on(topic, "Read"), *groups[group], *missing_on(DEAD_LETTERS_TOPIC, "Write")]:
        raise not_permitted(settings, missing)
    if is_external:  # the consumer of its return topic checks the ACLs for delayed retries
        return

    # Only delayed retries need these ACLs. Everything else works without them.
    if missing := [*missing_on(topic, "Write"), *missing_on(DELAYS_TOPIC, "Read", "Write"), *groups[DELAYS_TOPIC]]:
        text = "group %s: long non-blocking retries will wait in place, or not return from the delay topic: %s"
        logger.warning(text, group, not_permitted(settings, missing))


@asynccontextmanager
async def open_subscription(
    settings: KafkaSettings,
    topic: str,
    group: str,
    lease: timedelta,
    *,
    shared: Shared[[], DelayQueue],
    declarations: Declarations,
    workload: Workload,
    foreign: Mapping[str, Foreign] = NO_FOREIGN,
) -> AsyncIterator[KafkaSubscription]:
    """Consume a topic for a group for the duration of the block.

    Args:
        settings: The cluster's settings.
        topic: The topic.
        group: The name of the group.
        lease: How long a delivery belongs to this consumer unless it is extended.
        shared: The delay queue of this process.
        declarations: Tracks whether the cluster has lost the topic.
        workload: All subscriptions of this worker, which are balanced together.
        foreign: How to decode each external topic, by name.

    Raises:
        BrokerUnavailable: The cluster is unreachable.
        NotPermitted: The user lacks a required ACL.
    """
    async with shared_admin(settings) as admin, shared.use() as delays:
        await _check_acls(admin, settings, topic, group_id(topic, group), is_external=topic in foreign)
        if topic in foreign:  # never trimmed, even if reliamq once created or adopted it
            membership: Membership = ExternalMembership(admin, settings, topic, group, foreign[topic], workload)
            subscription: KafkaSubscription = ExternalSubscription(
                membership, delays, topic, group, lease, declarations
            )
            trimming = []
        else:
            membership = Membership(admin, settings, topic, group, workload)
            subscription = KafkaSubscription(membership, delays, topic, group, lease, declarations)
            trimming = [trim_periodically(membership, admin, settings, topic)]

        work = (subscription.watch(), subscription.raise_limits(), *trimming)
        name = f"{group}@{topic}"
        # The commit task must outlive the membership, which makes a last commit while it leaves.
        async with background_tasks(membership.commits.run(), name=name), present(membership, *work, name=name):
            yield subscription
