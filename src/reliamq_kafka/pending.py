"""Lists the messages that a group has not finished; see `reliamq.spi.pending`.

A retry is stored at its next destination before its previous position is committed. So no message is missed if all
committed offsets are read first, and the ends of all logs afterwards.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from aiokafka.errors import KafkaError, OffsetOutOfRangeError

from reliamq.parts.pending import NewListing, TopicGroup
from reliamq.spi import PendingListing
from reliamq_kafka.catalog.deletions import DeletionReader, Deletions
from reliamq_kafka.catalog.internal_topics import DELAYS_TOPIC
from reliamq_kafka.catalog.permissions import MissingAcl, not_permitted
from reliamq_kafka.delays.state import DelayState, attempts_of, due_at, group_of
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.status import FORBIDDEN, PAGE_BYTES, declared_offsets, progress_in, wait_for_topics
from reliamq_kafka.wire.admin import Admin, Log, group_id
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.divergence import find_divergence
from reliamq_kafka.wire.inspection import RecordSummary, parse_page
from reliamq_kafka.wire.progress import PartitionProgress, anchor_of
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["list_pending"]

MAX_ATTEMPTS = 3
"""The listing starts again if records are deleted while it runs, as forwarded retries are."""

Positions = Mapping[int, PartitionProgress]
"""A consumer group's progress, by partition."""


@dataclass(frozen=True, slots=True)
class _Remainder:
    """The unfinished part of one partition."""

    log: Log
    progress: PartitionProgress

    @property
    def count(self) -> int:
        return len(self.progress.unfinished) + max(0, self.log.end - self.progress.known)

    def next_unfinished(self, offset: int) -> int:
        """Return the first unfinished offset at or after `offset`."""
        unfinished = self.progress.unfinished
        index = bisect_left(unfinished, offset)
        return unfinished[index] if index < len(unfinished) else max(offset, self.progress.known)


async def list_pending(
    settings: KafkaSettings, groups: Sequence[TopicGroup], new_listing: NewListing
) -> Mapping[TopicGroup, PendingListing]:
    """See `reliamq.spi.ListsPending.list_pending`."""
    async with shared_admin(settings) as admin:
        lister = _Lister(admin, settings, new_listing)
        try:
            await wait_for_topics(admin, list({topic for topic, _ in groups}))
            for _ in range(MAX_ATTEMPTS - 1):
                with suppress(OffsetOutOfRangeError):
                    return await lister.read(groups)
            return await lister.read(groups)
        except FORBIDDEN as error:
            raise not_permitted(settings, _required_acls(groups)) from error
        except (KafkaError, OSError) as error:
            raise admin.unavailable(f"listing the pending messages: {error!r}") from error


def _required_acls(groups: Sequence[TopicGroup]) -> list[MissingAcl]:
    topics = [*dict.fromkeys(topic for topic, _ in groups), DELAYS_TOPIC]
    group_ids = [*(group_id(topic, group) for topic, group in groups), DELAYS_TOPIC]
    return [
        *(MissingAcl(["Read"], f"topic '{topic}'") for topic in topics),
        *(MissingAcl(["Describe"], f"group '{name}'") for name in group_ids),
    ]


class _Lister:
    def __init__(self, admin: Admin, settings: KafkaSettings, new_listing: NewListing) -> None:
        self._new_listing = new_listing
        self._admin = admin
        self._settings = settings

    async def read(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, PendingListing]:
        delay_positions = await self._delay_positions()
        positions = await map_concurrently(lambda key: self._group_positions(*key), groups)

        declared = {key: found for key, found in zip(groups, positions, strict=True) if found}
        deletions = await DeletionReader(self._admin, self._settings).read()
        listings = await map_concurrently(
            lambda key: self._list_group(key[0], key[1], declared[key], deletions), declared
        )
        by_group = dict(zip(declared, listings, strict=True))
        await self._add_delayed_retries(by_group, delay_positions, deletions)
        return by_group

    # --- committed offsets -----------------------------------------------------------------------------------------

    async def _delay_positions(self) -> Positions:
        commits = await self._commits(DELAYS_TOPIC, DELAYS_TOPIC)
        return await self._positions(await self._logs(DELAYS_TOPIC), commits)

    async def _group_positions(self, topic: str, group: str) -> Positions:
        """Return a group's progress, which is empty if the group is not declared."""
        commits = await self._commits(group_id(topic, group), topic)
        logs = await self._logs(topic)
        if logs and not commits:
            commits = await declared_offsets(self._admin, self._settings, topic, group, logs)
        return await self._positions(logs, commits) if commits else {}

    async def _commits(self, consumer_group: str, topic: str) -> Mapping[int, tuple[int, str]]:
        numbers = [part.number for part in await self._admin.partitions(topic) or ()]
        return await self._admin.commits(consumer_group, topic, numbers) if numbers else {}

    async def _logs(self, topic: str) -> Sequence[Log]:
        partitions = await self._admin.partitions(topic) or ()
        logs = await self._admin.logs(topic) if partitions else ()
        if len(logs) < len(partitions):
            raise self._admin.unavailable(f"a partition of topic '{topic}' has no leader")
        return logs

    async def _positions(self, logs: Sequence[Log], commits: Mapping[int, tuple[int, str]]) -> Positions:
        return {log.partition: await self._resumed_progress(log, commits.get(log.partition)) for log in logs}

    async def _resumed_progress(self, log: Log, commit: tuple[int, str] | None) -> PartitionProgress:
        """Return the progress from which a consumer would resume, also if the log was truncated after the commit."""
        if commit is None or (divergence := await find_divergence(self._admin, log, anchor_of(*commit))) is None:
            return progress_in(log, commit)

        offset = max(log.first, min(commit[0], divergence.offset))
        return PartitionProgress(offset, offset, offset)

    # --- records ---------------------------------------------------------------------------------------------------

    async def _list_group(self, topic: str, group: str, positions: Positions, deletions: Deletions) -> PendingListing:
        listing = self._new_listing()
        deleted = deletions.get((topic, group))
        async for record, remainder in self._unfinished_records(topic, positions, listing):
            position = remainder.log.partition, record.offset, record.timestamp
            if deleted is not None and group_of(record.headers) == group and deleted.owns(topic, *position):
                continue

            headers = dict(record.headers)
            if headers.get("ce_onlygroup") in (None, group.encode()):
                attempts = remainder.progress.attempts.get(record.offset) or attempts_of(record.headers, group)
                is_deferred = attempts.gave_way and not attempts.begun and attempts.due > time.time()
                _add(listing, record, is_retrying=attempts.failures > 0, is_deferred=is_deferred)
        return listing

    async def _add_delayed_retries(
        self, listings: Mapping[TopicGroup, PendingListing], positions: Positions, deletions: Deletions
    ) -> None:
        """Add the ids in the delay topic to their groups' listings, and count the records that were not read."""
        limits = self._new_listing()
        async for record, remainder in self._unfinished_records(DELAYS_TOPIC, positions, limits):
            with suppress(KeyError, ValueError):  # skip a record that reliamq did not write
                delayed = DelayState.read(record.headers)
                listing = listings.get((delayed.topic, delayed.group))
                position = remainder.log.partition, record.offset, record.timestamp
                if listing is not None and not delayed.is_discarded(deletions, *position):
                    due = due_at(remainder.log.partition, record.timestamp or 0) + delayed.left
                    _add(listing, record, is_retrying=True, is_deferred=due > time.time())

        for listing in listings.values():
            listing.unlisted_retries = limits.unlisted

    async def _unfinished_records(
        self, topic: str, positions: Positions, listing: PendingListing
    ) -> AsyncIterator[tuple[RecordSummary, _Remainder]]:
        """Yield a topic's unfinished records with their partitions, as far as the listing's limits allow."""
        remainders = [
            _Remainder(log, positions.get(log.partition) or progress_in(log, None)) for log in await self._logs(topic)
        ]
        if not listing.may_read(sum(remainder.count for remainder in remainders)):
            return

        for remainder in remainders:
            offset = remainder.next_unfinished(0)
            while offset < remainder.log.end and listing.may_read():
                data = await self._admin.read_batches(remainder.log, offset, PAGE_BYTES)
                if not data:
                    raise self._admin.unavailable(f"the leader does not serve offset {offset} of {topic} yet")

                records, following = parse_page(data, offset)
                unfinished = [record for record in records if remainder.next_unfinished(record.offset) == record.offset]
                listing.count_read(len(unfinished), len(data))
                for record in unfinished:
                    yield record, remainder
                offset = remainder.next_unfinished(following)


def _add(listing: PendingListing, record: RecordSummary, *, is_retrying: bool, is_deferred: bool) -> None:
    """Add a record's message. It counts as deferred only if all its copies are."""
    message_id = (dict(record.headers).get("ce_id") or b"").decode(errors="replace")
    has_active_copy = message_id in listing.ids and message_id not in listing.deferred_ids

    listing.add(message_id, is_retrying=is_retrying)
    if is_deferred and not has_active_copy:
        listing.mark_deferred(message_id)
    else:
        listing.deferred_ids.discard(message_id)
