"""Finds the position at which a consumer resumes a partition, and reports a log that has lost records."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from aiokafka.errors import KafkaError, OffsetOutOfRangeError

from reliamq.parts.data_loss import report_data_loss
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.divergence import Divergence, anchor_before, find_divergence
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.progress import PartitionProgress, anchor_of, decode, finished_end
from reliamq_kafka.wire.truncation import Check, TruncationDetector

__all__ = ["Start", "StartFinder"]

logger = logging.getLogger("reliamq.kafka")


@dataclass(frozen=True, slots=True)
class Start:
    """Where a partition's window starts, with the anchor of that position and the commit from which it was derived."""

    progress: PartitionProgress
    anchor: Anchor | None
    commit: tuple[int, str] | None
    check: Check | None = None


class StartFinder:
    """Compares the commits of the consumer group with the id `group` with the logs of its topic."""

    def __init__(
        self, admin: Admin, settings: KafkaSettings, topic: str, group: str, detector: TruncationDetector
    ) -> None:
        self._admin = admin
        self._settings = settings
        self._topic = topic
        self._group = group
        self._detector = detector

    async def find(
        self, consumer: Consumer, numbers: Collection[int], commits: Mapping[int, tuple[int, str]]
    ) -> dict[int, Start]:
        """Return the starts of those partitions that have a leader, given the group's commits."""
        if not numbers:
            return {}

        # Fetching continues meanwhile. An anchor that is newer than the log's end offset would look like a truncation.
        fetched = {number: self._detector.anchor(number) for number in numbers}
        began_at = time.monotonic()
        logs = await self._admin.logs(self._topic, numbers)
        group = await self._find_declaration() if any(log.partition not in commits for log in logs) else None

        starts = {}

        async def add_start(log: Log) -> None:
            try:
                check = Check(await consumer.connect(log.leader), began_at)
                start = await self._find_one(log, commits.get(log.partition), fetched[log.partition], group)
                starts[log.partition] = replace(start, check=check)
            except KafkaError as error:
                if not error.retriable and not isinstance(error, OffsetOutOfRangeError):
                    raise
                logger.info("group %s: cannot read partition %d yet; retrying: %r", self._group, log.partition, error)

        await map_concurrently(add_start, logs)
        return starts

    async def _find_one(
        self, log: Log, commit: tuple[int, str] | None, last_fetched: Anchor | None, group: DeclaredGroup | None
    ) -> Start:
        """Return a partition's start. If the log was truncated, that is where it diverges."""
        anchor = None if commit is None else anchor_of(*commit)
        divergence = await self._find_divergence(log, anchor)

        if divergence is None and last_fetched != anchor:
            # A commit with an intact anchor is valid even if later records are lost, as after a restore.
            later_divergence = await self._find_divergence(log, last_fetched)
            divergence = later_divergence if anchor is None else None

        if divergence is None:
            progress = self._progress_of(log.partition, commit, log.first, log.end, group)
        else:
            offset = log.first if commit is None else max(log.first, min(commit[0], divergence.offset))
            progress = PartitionProgress(offset, offset, offset)
            anchor = None

        anchor = anchor or await anchor_before(self._admin, log, progress.known)
        return Start(progress, anchor, commit)

    async def _find_divergence(self, log: Log, anchor: Anchor | None) -> Divergence | None:
        divergence = await find_divergence(self._admin, log, anchor)
        if anchor is not None and divergence is not None:
            self.report_truncation(log.partition, anchor.offset + 1, divergence.offset, divergence.since)
        return divergence

    def report_truncation(self, partition: int, reached: int, resumed: int, since: float | None = None) -> None:
        evidence = (
            f"group {self._group} had read partition {partition} up to offset {reached}, but the log was truncated or "
            f"replaced; its records from offset {resumed} on are delivered again"
        )
        report_data_loss(logger, f"topic '{self._topic}'", evidence, since=since)

    async def _find_declaration(self) -> DeclaredGroup | None:
        declared = await GroupTable(self._admin, self._settings).of(self._topic)
        return next((group for group in declared if group.id == self._group), None)

    def _progress_of(
        self, partition: int, commit: tuple[int, str] | None, start: int, end: int, group: DeclaredGroup | None
    ) -> PartitionProgress:
        """Return the progress from which a partition's window starts.

        Args:
            partition: The number of the partition.
            commit: The committed offset and metadata, if any.
            start: The log start offset.
            end: The high watermark.
            group: The group's declaration, which gives the starting offset if there is no commit.
        """
        if commit is None:
            offset = start if group is None else group.start_offset(partition, start, end)
            is_expected = group is not None and group.is_added(partition) and start == 0
            logger.log(
                logging.DEBUG if is_expected else logging.ERROR,
                "group %s has no committed offset on partition %d and starts at %d; messages may be redelivered",
                self._group,
                partition,
                offset,
            )
            return PartitionProgress(offset, offset, offset)

        offset, metadata = commit
        reached = finished_end(offset, metadata)
        if offset < start:
            # Either trimming raced with the group's declaration, which loses nothing, or an administrator deleted them.
            self.log_removed(partition, offset, start)
            return PartitionProgress(start, start, start)
        if reached > end:
            first, limit = (offset, end) if offset <= end else (start, start)
            self.report_truncation(partition, reached, first)
            return PartitionProgress(first, first, limit)

        progress = decode(offset, metadata) or PartitionProgress(offset, offset, offset)
        # The previous owner cannot have delivered records that do not exist yet, so they need not run one at a time.
        return replace(progress, limit=min(progress.limit, end))

    def log_removed(self, partition: int, offset: int, start: int) -> None:
        """Log that the log start offset, `start`, is past the group's position, `offset`."""
        logger.error(
            "group %s, partition %d: the records from %d to %d were removed before the group consumed them",
            self._group,
            partition,
            offset,
            start - 1,
        )
