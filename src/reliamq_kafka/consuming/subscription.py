"""Receives and settles the messages of one topic on Kafka, as one member of one group.

The client acknowledges nothing by itself.  A settlement changes the window of its partition, and settling returns when
the progress of the windows is committed (C1).  The membership joins and leaves the group.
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
from reliamq_kafka.catalog.own_topics import DEAD_LETTERS_TOPIC, DELAYS_TOPIC
from reliamq_kafka.catalog.permissions import Missing, lacking_to_use, not_permitted
from reliamq_kafka.consuming.commits import NoLongerMember
from reliamq_kafka.consuming.foreign import ForeignMembership, ForeignRecord
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.consuming.window import Fetched, PartitionWindow
from reliamq_kafka.delays.delays import Delays, Postponement, SharedDelays
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import Admin, group_id, open_admin
from reliamq_kafka.wire.records import message_of, readable, record_of, time_of

__all__ = ["KafkaSubscription", "open_subscription"]

logger = logging.getLogger("reliamq.kafka")
POSTPONE_SECONDS = 10.0
FIRST_PARTITION = 0


class KafkaSubscription(PostponingSubscription[PartitionWindow, Fetched]):
    """Receives messages as one member of a Kafka group, and stores how their deliveries ended."""

    def __init__(
        self,
        membership: Membership,
        delays: Delays,
        topic: str,
        group: str,
        lease: timedelta,
        declarations: Declarations,
    ) -> None:
        super().__init__(membership, membership.windows, group, lease, logger)
        self._membership, self._delays, self._topic = membership, delays, topic
        self._declarations = declarations
        self._blocked = asyncio.Event()

    @property
    def joined(self) -> bool:
        """Whether this member is in its group, on a topic that the cluster has not lost."""
        return super().joined and not self._membership.is_cut_off and self._topic not in self._declarations.lost

    def message(self, share: PartitionWindow, entry: Entry[Fetched]) -> tuple[Message, str]:
        """Return the message of a record, and the partition and offset of the record as text."""
        record, place = entry.content, f"{share.number}/{entry.position}"
        if isinstance(record, Message):
            return record, place
        try:
            return message_of(self._topic, record.key, record.value, record.headers), place
        except (KeyError, ValueError):  # what cannot be read is delivered as it is (C11)
            message = foreign_message(self._topic, place, "kafka", record.value or b"", readable(record.headers))
            return replace(message, key=record.key, time=time_of(record.timestamp)), place

    # --- receiving -------------------------------------------------------------------------------------------------

    def _take(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Return deliveries as the base class does, but finish messages that only another group may get."""
        taken = super()._take(limit, max_bytes)
        # A message that only another group may get, such as its long retry, counts as finished here
        ours = [one for one in taken if one.message.only_group in (None, self._group)]
        if len(ours) < len(taken):
            for one in taken:
                if one.message.only_group not in (None, self._group) and (held := self._held(one)):
                    held[1].finish(held[2])
            self._membership.changed.set()  # there may be more behind these
            self._membership.commits.ask()  # on a quiet topic nothing else would
        elif not taken and any(share.needs_limit for share, _ in self._open()):
            self._blocked.set()
        return ours

    async def raise_limits(self) -> None:
        """Until cancelled, commit whenever that is needed before more messages can be delivered."""
        while True:
            await self._blocked.wait()
            self._blocked.clear()
            try:
                await self._membership.commits.commit()
            except NoLongerMember:
                continue
            except BrokerUnavailable as error:
                self._membership.fail("the next messages cannot be delivered", error)
            self._membership.changed.set()

    @property
    def withholds(self) -> bool:
        """Whether new messages are held back until the worker gives some of its messages back."""
        # That is so while no more attempts fit into a commit
        return any(window.is_crowded for window in self._membership.windows.values())

    # --- settling --------------------------------------------------------------------------------------------------

    async def write(self, shares: Collection[PartitionWindow]) -> Collection[PartitionWindow]:
        """Commit the progress of these partitions, and return those that this member had lost before."""
        versions = [(window, window.version) for window in shares]
        if versions:
            with suppress(NoLongerMember):
                await self._membership.commits.commit()
        return [window for window, version in versions if window.written < version]

    async def postpone(
        self, leaving: Mapping[Hashable, tuple[PartitionWindow, Fetched, Attempts, timedelta]]
    ) -> Collection[object]:
        """Store messages that wait long for a retry in a topic of their own.  Return the receipts of those stored."""
        # So the committed offset can pass them (C6)
        batch = [self._postponement(*retry[1:]) for retry in leaving.values()]
        try:
            outcomes = await self._delays.postpone(batch, deadline=time.monotonic() + POSTPONE_SECONDS)
        except (BrokerUnavailable, NotPermitted) as error:
            logger.warning("group '%s': long retries wait in their partitions: %s", self._group, error)
            return ()
        return {receipt for receipt, one in zip(leaving, outcomes, strict=True) if isinstance(one, Confirmation)}

    def _postponement(self, fetched: Fetched, attempts: Attempts, delay: timedelta) -> Postponement:
        record = record_of(fetched) if isinstance(fetched, Message) else fetched
        return Postponement(self._topic, self._group, record, attempts, delay)


class ForeignSubscription(KafkaSubscription):
    """Receives messages from a topic of another program, and writes nothing to that topic (C13)."""

    def message(self, share: PartitionWindow, entry: Entry[Fetched]) -> tuple[Message, str]:
        """Return the message that was read when its record was fetched, and the partition and offset as text."""
        return cast(ForeignRecord, entry.content).message, f"{share.number}/{entry.position}"

    def _postponement(self, fetched: Fetched, attempts: Attempts, delay: timedelta) -> Postponement:
        own = cast(ForeignRecord, fetched).as_own()
        return Postponement(return_topic(self._topic), self._group, own, attempts, delay)


async def trim_for_ever(membership: Membership, admin: Admin, settings: KafkaSettings, topic: str) -> None:
    """Until cancelled, remove old messages that every group has finished, while this member has partition 0 (C9)."""
    while True:
        await asyncio.sleep(settings.trim_interval_seconds)
        if FIRST_PARTITION not in membership.windows:  # another member does it
            continue
        try:
            removed = await trim_topic(admin, settings, topic)
        except Exception as error:  # nothing is lost by records that stay
            logger.warning("topic %s cannot be trimmed, trying again later: %r", topic, error)
        else:
            if count := sum(removed.values()):
                logger.info("topic %s: removed %d finished records", topic, count)


async def _check_rights(admin: Admin, settings: KafkaSettings, topic: str, group: str, *, is_foreign: bool) -> None:
    """Raise NotPermitted if this user has no right to handle a topic's messages for a group.  group: its Kafka name."""
    try:
        async with asyncio.timeout(settings.request_timeout_seconds):
            seen, cluster = await admin.seen([topic, DEAD_LETTERS_TOPIC, DELAYS_TOPIC])
            may_join = {name: "Read" in await admin.may_with_group(name) for name in (group, DELAYS_TOPIC)}
    except (KafkaError, OSError, BrokerUnavailable):  # the member waits for the cluster anyway
        return

    def on(name: str, *needed: str) -> list[Missing]:
        return lacking_to_use(name, seen[name], cluster, *needed)

    groups = {name: [] if may else [Missing(["Read"], f"group '{name}'")] for name, may in may_join.items()}
    if missing := [*on(topic, "Read"), *groups[group], *on(DEAD_LETTERS_TOPIC, "Write")]:
        raise not_permitted(settings, missing)
    if is_foreign:  # the member on its return topic checks the rights for long retries
        return
    # Only long retries need these rights, and everything else works without them
    if missing := [*on(topic, "Write"), *on(DELAYS_TOPIC, "Read", "Write"), *groups[DELAYS_TOPIC]]:
        why = "group %s: retries that give way for long stay in their partitions, or are not brought back: %s"
        logger.warning(why, group, not_permitted(settings, missing))


@asynccontextmanager
async def open_subscription(
    settings: KafkaSettings,
    topic: str,
    group: str,
    lease: timedelta,
    *,
    shared: SharedDelays,
    declarations: Declarations,
    foreign: Mapping[str, Foreign] = NO_FOREIGN,
) -> AsyncIterator[KafkaSubscription]:
    """Receive a topic's messages for a group while the block runs.  Raises BrokerUnavailable, NotPermitted.

    shared: stores the messages of this process that wait long for a retry.
    declarations: says whether the cluster has lost the topic.
    lease: how long a delivery belongs to this member if it is not extended.
    foreign: how the topics of other programs are read, by their names.
    """
    async with open_admin(settings) as admin, shared.in_use() as delays:
        await _check_rights(admin, settings, topic, group_id(topic, group), is_foreign=topic in foreign)
        if topic in foreign:  # nothing is removed from it, even if reliamq once made or adopted it
            membership: Membership = ForeignMembership(admin, settings, topic, group, foreign[topic])
            subscription: KafkaSubscription = ForeignSubscription(membership, delays, topic, group, lease, declarations)
            trimming = []
        else:
            membership = Membership(admin, settings, topic, group)
            subscription = KafkaSubscription(membership, delays, topic, group, lease, declarations)
            trimming = [trim_for_ever(membership, admin, settings, topic)]
        work, name = (subscription.watch(), subscription.raise_limits(), *trimming), f"{group}@{topic}"
        # In this order: the last commit is made while the member leaves
        async with background_tasks(membership.commits.run(), name=name), present(membership, *work, name=name):
            yield subscription
