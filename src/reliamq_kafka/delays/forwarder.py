"""Forwards a delayed record whose wait is over: to the next delay tier, or back to its source topic."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from aiokafka import ConsumerRecord
from aiokafka.errors import KafkaError

from reliamq.spi import BrokerUnavailable, Confirmation
from reliamq_kafka.catalog.deletions import DeletionReader
from reliamq_kafka.catalog.topics import TopicCache, TopicMetadata
from reliamq_kafka.delays.state import DelayState, due_at, original_headers, return_headers
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.partition_queue import AddressedRecord, PendingRecord, RecordWriter
from reliamq_kafka.wire.records import partition_of

__all__ = ["Forwarder", "RecordPosition"]

logger = logging.getLogger("reliamq.kafka")
Address = tuple[str, str]
"""Topic and group."""
RecordPosition = tuple[int, int, int]
"""The partition, offset and timestamp of a record in the delay topic."""
DEFER_SECONDS = (32, 64, 128)
"""The possible extra delays for a record that its source topic does not accept."""


class Forwarder:
    """Forwards due records from the delay topic, which must exist.

    Args:
        admin: The admin client.
        settings: The cluster's settings.
        writer: Writes the records.
        topics: Looks up the metadata of source topics.
        name: The name of the delay topic.
        forwarded: Records that were forwarded although an earlier one failed. They are fetched again with that one,
            and must not be forwarded twice. The next forwarder gets the same set.
    """

    def __init__(
        self,
        admin: Admin,
        settings: KafkaSettings,
        writer: RecordWriter,
        topics: TopicCache,
        name: str,
        forwarded: set[RecordPosition],
    ) -> None:
        self._admin = admin
        self._settings = settings
        self._writer = writer
        self._topics = topics
        self._deletions = DeletionReader(admin, settings)
        self._name = name
        self._forwarded = forwarded
        self._partitions = 0

    async def forward(self, records: Sequence[ConsumerRecord], now: float) -> Sequence[bool]:
        """Send each record to its next delay tier or back to its source topic.

        Args:
            records: Records whose current wait is over.
            now: The current Unix time.

        Returns:
            For each record, whether it is stored. A deleted group's record, or one that reliamq did not write, is
            dropped and counts as stored.

        Raises:
            BrokerUnavailable: No record could be sent.
        """
        self._partitions = self._partitions or len(await self._admin.partitions(self._name) or ())
        if not self._partitions:
            raise self._admin.unavailable(f"topic {self._name} no longer exists")

        delayed = await self._select(records, now)
        started_at = time.monotonic()
        addresses = {(state.topic, state.group) for state in delayed.values() if not state.left}
        metadata = await self._look_up_all(addresses, started_at)
        routes = {index: self._route(records[index], state, metadata) for index, state in delayed.items()}
        stored = await self._send(routes)  # if this is cancelled, any record may be stored

        # A record that its source topic does not accept is delayed again, so that it blocks no other record. For
        # example, the topic or group is gone, there are too few in-sync replicas, or the request timed out.
        deferred = {
            index: self._defer(records[index], delayed[index])
            for index, route in routes.items()
            if index not in stored and route.topic != self._name
        }
        stored |= await self._send(deferred)

        done = [index in stored or index not in delayed for index in range(len(records))]
        partitions = {record.partition for record in records}
        self._forwarded -= {position for position in self._forwarded if position[0] in partitions}
        if not all(done):
            self._forwarded |= {_position(record) for record, is_done in zip(records, done, strict=True) if is_done}
        return done

    async def _select(self, records: Sequence[ConsumerRecord], now: float) -> dict[int, DelayState]:
        """Return the state of each record that must be forwarded, by its index."""
        delayed = {
            index: state
            for index, record in enumerate(records)
            if _position(record) not in self._forwarded and (state := _read(record, now)) is not None
        }

        deletions = await self._deletions.read()
        kept = {
            index: state
            for index, state in delayed.items()
            if not state.is_discarded(deletions, *_position(records[index]))
        }
        if len(kept) < len(delayed):
            logger.info("%s: discarding %d retries of deleted groups", self._name, len(delayed) - len(kept))
        return kept

    async def _send(self, routes: Mapping[int, AddressedRecord]) -> set[int]:
        """Send indexed records to their destinations, and return the indexes of those that are confirmed."""
        deadline = time.monotonic() + self._settings.request_timeout_seconds
        outcomes = await self._writer.send(list(routes.values()), deadline=deadline)
        unconfirmed = [outcome for outcome in outcomes if not isinstance(outcome, Confirmation)]
        if unconfirmed:
            text = "%s: %d records were not confirmed; the first outcome: %s"
            logger.warning(text, self._name, len(unconfirmed), unconfirmed[0])
        return {index for index, outcome in zip(routes, outcomes, strict=True) if isinstance(outcome, Confirmation)}

    # --- routing ---------------------------------------------------------------------------------------------------

    def _route(
        self, record: ConsumerRecord, delayed: DelayState, known: Mapping[Address, TopicMetadata | None]
    ) -> AddressedRecord:
        if delayed.left:
            return self._to_next_tier(record, delayed)
        metadata = known[delayed.topic, delayed.group]
        if metadata is None:
            return self._defer(record, delayed)
        return self._to_source_topic(record, delayed, metadata)

    async def _look_up_all(
        self, addresses: Collection[Address], started_at: float
    ) -> Mapping[Address, TopicMetadata | None]:
        """Return the metadata for each topic and group, or None where the lookup fails or the group is undeclared."""
        # The lookups run concurrently, because one may be slow.
        found = await asyncio.gather(*(self._look_up(*address, started_at) for address in addresses))
        return dict(zip(addresses, found, strict=True))

    async def _look_up(self, topic: str, group: str, started_at: float) -> TopicMetadata | None:
        try:
            deadline = started_at + self._settings.request_timeout_seconds
            metadata = await self._topics.of(topic, group=group, since=started_at, deadline=deadline)
        except (KafkaError, BrokerUnavailable) as error:  # a missing ACL, for example, must not block other topics
            problem = f"cannot be looked up: {error!r}"
        else:
            if metadata is not None and group in metadata.groups:
                return metadata
            problem = "is not declared"

        logger.warning(
            "%s: group '%s' of topic '%s' %s; its retries are delayed by up to %d s more",
            self._name,
            group,
            topic,
            problem,
            max(DEFER_SECONDS),
        )
        return None

    def _defer(self, record: ConsumerRecord, delayed: DelayState) -> AddressedRecord:
        # A random tier eventually takes the record to another consumer, which may have an ACL that this one lacks.
        left = random.choice(DEFER_SECONDS)  # noqa: S311  # not for cryptography
        return self._to_next_tier(record, replace(delayed, left=left))

    def _to_next_tier(self, record: ConsumerRecord, delayed: DelayState) -> AddressedRecord:
        number, remaining = delayed.into(self._partitions)
        headers = [*original_headers(record.headers), *remaining.headers()]
        return AddressedRecord(self._name, number, _pending(record, headers))

    def _to_source_topic(self, record: ConsumerRecord, delayed: DelayState, metadata: TopicMetadata) -> AddressedRecord:
        """Address a record to its source topic, on the partition of its key."""
        number = random.randrange(metadata.partitions)  # noqa: S311  # not for cryptography
        if record.key is not None:
            number = partition_of(record.key, metadata.partitions, self._settings.partitioner)
        return AddressedRecord(
            delayed.topic, number, _pending(record, return_headers(record.headers, delayed)), metadata.max_batch_bytes
        )


def _position(record: ConsumerRecord) -> RecordPosition:
    return record.partition, record.offset, record.timestamp


def _pending(record: ConsumerRecord, headers: list[tuple[str, bytes]]) -> PendingRecord:
    return PendingRecord(f"{record.partition}/{record.offset}", record.key, record.value, headers)


def _read(record: ConsumerRecord, now: float) -> DelayState | None:
    """Return the delay state in a record's headers, or None if reliamq did not write the record.

    If its last wait overran by a minute or more at the Unix time `now`, the remaining delay is reduced accordingly.
    """
    try:
        delayed = DelayState.read(record.headers)
    except (KeyError, ValueError) as error:
        position = f"{record.topic} {record.partition}/{record.offset}"
        logger.error("%s: dropping a record that reliamq did not write: %r", position, error)
        return None
    return delayed.late(now - due_at(record.partition, record.timestamp))
