"""Publishes messages to Kafka (`acks=all`, idempotent), with an outcome for each one by the caller's deadline.

aiokafka has no delivery timeout and retries forever, so at the deadline the caller stops waiting while the producer
keeps trying. If the caller resends the message meanwhile, it waits for the first attempt, and the message is not sent
twice (P4). A message that has not reached the producer by the deadline is certainly not stored. Order is preserved
within each partition.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import replace
from itertools import groupby
from operator import attrgetter

from aiokafka.errors import KafkaError, TopicAuthorizationFailedError

from reliamq.parts.chains import Chains, held_back, is_behind, too_large
from reliamq.parts.identity import MessageIdentity, identity_of
from reliamq.spi import (
    NO_FOREIGN,
    NOBODY_RECEIVES,
    BrokerUnavailable,
    Foreign,
    Message,
    Outcome,
    Rejection,
    RejectionReason,
    redirected,
)
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.permissions import MissingAcl, not_permitted
from reliamq_kafka.catalog.topics import TopicCache, TopicMetadata
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.concurrency import both
from reliamq_kafka.wire.errors import classify_error
from reliamq_kafka.wire.partition_queue import BatchSender, PartitionQueues, PendingRecord, is_final, wait_for_outcomes
from reliamq_kafka.wire.producers import open_producers
from reliamq_kafka.wire.records import partition_of
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["KafkaPublisher", "open_publisher"]

DESTINATION = attrgetter("topic", "only_group")
MAX_IN_DOUBT = 10_000
RESEND_WINDOW_SECONDS = 30.0
"""For this long after an in-doubt message is resolved, resending it returns that outcome.

After that it is produced again: it may be a replay of a message that the cluster has lost (O7).
"""


class KafkaPublisher:
    """Publishes messages to Kafka; see `reliamq.spi.Publisher`.

    Args:
        sender: Sends the batches.
        topics: Looks up the metadata of topics.
        partitions: The number of partitions of each topic when the publisher was opened.
        settings: The cluster's settings.
        external: How to write to each external topic, by name.
        declarations: Distinguishes a topic that the cluster has lost from one that was never declared.
    """

    # A request costs the brokers about the same whatever its size, so let callers that were just confirmed join the
    # next one.
    gathering_rounds = 3

    def __init__(
        self,
        sender: BatchSender,
        topics: TopicCache,
        partitions: Mapping[str, int],
        settings: KafkaSettings,
        external: Mapping[str, Foreign] = NO_FOREIGN,
        declarations: Declarations | None = None,
    ) -> None:
        self._declarations = declarations or Declarations()
        self._known_groups = self._declarations.groups
        self._topics = topics
        self._counts = partitions
        self._settings = settings
        self._external = external
        plain = {name for name, topic in external.items() if topic.plain}
        self._queues = PartitionQueues(sender, compression=settings.compression, plain=plain)
        self._in_doubt: dict[MessageIdentity, PendingRecord] = {}

    def route(self, message: Message) -> tuple[str, int]:
        """Return a message's topic and partition, which is -1 if the topic was undeclared when the publisher opened."""
        count = self._counts.get(message.topic)  # the counts never change, so a key's route is stable
        return message.topic, -1 if count is None else self._partition_of(message, count)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch of messages; see `reliamq.spi.Publisher.send`."""
        started_at = time.monotonic()
        chains = Chains() if chained else None
        if self._external:
            batch = redirected(batch, self._external)

        destinations = [(topic, group, list(run)) for (topic, group), run in groupby(batch, DESTINATION)]
        topics = {topic for topic, _, _ in destinations}
        look_up = self._look_up
        if len(topics) > 1:
            self._topics.prefetch(topics.difference(self._declarations.lost))
            if any(map(self._topics.is_cached, topics)):
                look_up = self._look_up_briefly

        runs = [(await look_up(topic, group, started_at, deadline), run) for topic, group, run in destinations]
        records = [record for metadata, run in runs for record in self._enqueue(run, metadata, chains)]
        if not await wait_for_outcomes(records, deadline) or self._in_doubt:
            self._track_in_doubt(batch, records)

        outcomes = [record.outcome or record.expire() for record in records]
        if any(type(outcome) is Rejection for outcome in outcomes):
            return [
                self._explain_missing_acl(outcome, message) for outcome, message in zip(outcomes, batch, strict=True)
            ]
        return outcomes

    def _explain_missing_acl(self, outcome: Outcome, message: Message) -> Outcome:
        """If a message was rejected for lack of an ACL, name that ACL in its outcome."""
        if not isinstance(outcome, Rejection) or not isinstance(outcome.cause, TopicAuthorizationFailedError):
            return outcome
        error = not_permitted(self._settings, [MissingAcl(["Write"], f"topic '{message.topic}'")])
        return replace(outcome, detail=str(error), cause=error)

    def _partition_of(self, message: Message, count: int) -> int:
        if message.key is None:
            return hash(message.id) % count
        return partition_of(message.key, count, self._settings.partitioner)

    async def _look_up(
        self, topic: str, group: str | None, started_at: float, deadline: float
    ) -> TopicMetadata | Rejection:
        """Return a topic's metadata, or the rejection for its messages if they cannot be sent.

        Args:
            topic: The topic.
            group: The only group that the messages are for, or None for all groups.
            started_at: A monotonic time. An older cached result that the topic or group is missing is refreshed.
            deadline: When to stop waiting, in seconds on the monotonic clock.
        """
        if topic in self._declarations.lost:
            return _awaiting_declaration(topic)
        if self._known_groups is not self._declarations.groups:
            self._known_groups = self._declarations.groups
            self._topics.evict_outdated(self._known_groups)

        try:
            metadata = await self._topics.of(topic, group=group, since=started_at, deadline=deadline)
        except KafkaError as error:
            result = classify_error(error)
            reason = result if isinstance(result, RejectionReason) else RejectionReason.UNAVAILABLE
            return Rejection("", reason, f"topic '{topic}' cannot be looked up: {error!r}", error)

        if metadata is not None and metadata.serves(group):
            return metadata
        if self._declarations.was_routable(topic, group):
            self._declarations.needs_refresh = True  # an operator may have removed the group on purpose
            return _awaiting_declaration(topic)

        if metadata is None:
            problem = "does not exist"
        elif metadata.groups:
            problem = f"has no group '{group}'"
        else:
            problem = "has no group"
        detail = f"topic '{topic}' {problem}, {NOBODY_RECEIVES}"
        return Rejection("", RejectionReason.UNROUTABLE, detail)

    async def _look_up_briefly(
        self, topic: str, group: str | None, started_at: float, deadline: float
    ) -> TopicMetadata | Rejection:
        """Like `_look_up`, but leave half of the time to the batch's other topics. A slower lookup continues."""
        try:
            return await self._look_up(topic, group, started_at, (started_at + deadline) / 2)
        except BrokerUnavailable as error:
            return Rejection("", RejectionReason.UNAVAILABLE, str(error), error)

    def _enqueue(
        self, messages: Sequence[Message], metadata: TopicMetadata | Rejection, chains: Chains | None
    ) -> Sequence[PendingRecord]:
        """Queue the messages of one topic on their partitions, and reject those that the topic cannot accept.

        Args:
            messages: The messages.
            metadata: The topic's metadata, or the rejection for all its messages.
            chains: If given, holds back the later messages of a key after one that is not confirmed.
        """
        records: list[PendingRecord] = []
        added = defaultdict[int, list[PendingRecord]](list)
        for message in messages:
            earlier = self._earlier_record(message) if self._in_doubt else None
            record = earlier or PendingRecord(message.id, message.key, message.body, message)
            records.append(record)
            if chains is not None:
                record.join_chain(chains.join(message))
            if record.sent_at:  # in flight since an earlier call
                continue

            if record.place is not None and is_behind(record.place):
                record.fail(held_back(message.id))
            elif isinstance(metadata, Rejection):
                record.fail(replace(metadata, message_id=message.id))
            elif message.size > metadata.max_message_size:
                record.fail(too_large(message, metadata.max_message_size))
            else:
                added[self._partition_of(message, metadata.partitions)].append(record)

        if isinstance(metadata, TopicMetadata):
            for partition, partition_records in added.items():
                self._queues.to(messages[0].topic, partition, metadata.max_batch_bytes).add(partition_records)
        return records

    def _earlier_record(self, message: Message) -> PendingRecord | None:
        """Return a message's earlier record if it is still in flight, or recently got a final outcome."""
        earlier = self._in_doubt.get(identity_of(message))
        if earlier is None or _is_replay(message):  # a replay is always produced: an earlier one may have failed again
            return None

        fresh = time.monotonic() - earlier.resolved_at <= RESEND_WINDOW_SECONDS
        # Without a final outcome it is resent at its position in the batch, so that no later message overtakes it.
        return earlier if earlier.outcome is None or (fresh and is_final(earlier.outcome)) else None

    def _track_in_doubt(self, batch: Sequence[Message], records: Sequence[PendingRecord]) -> None:
        """Remember the records that are in doubt, so that a caller who resends one waits for the same record."""
        for message, record in zip(batch, records, strict=True):
            if _is_replay(message):
                continue
            if record.outcome is None and record.sent_at:
                self._in_doubt[identity_of(message)] = record
            else:
                self._in_doubt.pop(identity_of(message), None)

        if len(self._in_doubt) > MAX_IN_DOUBT:  # most are resolved by now, and were never resent
            self._in_doubt = {identity: record for identity, record in self._in_doubt.items() if record.outcome is None}

    async def aclose(self) -> None:
        """Close the publisher, with a timeout. Messages without an outcome may still be stored."""
        await self._queues.aclose()


def _awaiting_declaration(topic: str) -> Rejection:
    detail = f"topic '{topic}' has lost its declaration on the cluster; waiting until it is declared again"
    return Rejection("", RejectionReason.UNAVAILABLE, detail)


def _is_replay(message: Message) -> bool:
    """Return whether a message replays a dead letter."""
    return message.only_group is not None


@asynccontextmanager
async def open_publisher(
    settings: KafkaSettings, *, foreign: Mapping[str, Foreign] = NO_FOREIGN, declarations: Declarations | None = None
) -> AsyncIterator[KafkaPublisher]:
    """Open a publisher for the duration of the block. Raises `BrokerUnavailable` or `NotPermitted`."""
    declarations = declarations or Declarations()
    async with shared_admin(settings) as admin, AsyncExitStack() as stack:
        topics = await stack.enter_async_context(aclosing(TopicCache(admin, settings, foreign)))
        connecting = stack.enter_async_context(open_producers(settings))
        producers, partitions = await both(connecting, topics.preload(declarations))
        async with aclosing(
            KafkaPublisher(producers, topics, partitions, settings, foreign, declarations)
        ) as publisher:
            yield publisher
