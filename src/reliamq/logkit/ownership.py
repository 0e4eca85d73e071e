"""Acquires partitions, reads their logs, and commits their progress.

Each commit is a compare-and-set on the previous revision, which fences off a consumer that has lost the partition
(C12).
"""

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Collection, Sequence
from math import ceil, inf

from reliamq.logkit.catalog import read_progress, surviving_progress
from reliamq.logkit.codec import encode_name, unpack_record
from reliamq.logkit.contract import Log, Note, Record
from reliamq.logkit.fast_paths import fast_paths_of
from reliamq.logkit.history import history_of
from reliamq.logkit.partition import PERIOD_SECONDS, RETURN_EARLY_SECONDS, CommittedState, Partition
from reliamq.logkit.tombstones import read_tombstone
from reliamq.parts.data_loss import REPORT_INTERVAL_SECONDS, report_data_loss
from reliamq.parts.presence import Presence
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import BrokerUnavailable, ConfigurationError

logger = logging.getLogger("reliamq.logkit")

RETRY_BATCH_SIZE = 16  # small, because each retry may be large
PERIODS_PER_WRITE = 45
"""A quiet partition stores its period only this rarely. After a crash, the next owner checks these periods again."""
PROGRESS_LOST = "the stored progress is older than the last confirmed write"
TRUNCATED = "messages that the group had already read are gone, so it resumes after the last surviving one"


class Ownership:
    """The partitions that one consumer owns.

    Attributes:
        partitions: The partitions, by number.
        readers: The tasks that read partitions. Each is listed until it has ended.
        written_at: The monotonic time at which the last commit began.
    """

    def __init__(
        self, log: Log, topic: str, group: str, member: Presence, redeclare: Callable[[], Awaitable[None]]
    ) -> None:
        self._log = log
        self._topic = topic
        self._group = group
        self._member = member
        self.partitions = dict[int, Partition]()
        self.readers = dict[asyncio.Task[None], Partition]()
        self.written_at = -inf
        self._fast_paths = fast_paths_of(log)
        self._has_changes = asyncio.Event()
        self._writing = asyncio.Lock()
        self._redeclare = redeclare
        self._history = history_of(log)
        self._loss_throttle = LogThrottle(REPORT_INTERVAL_SECONDS)
        self._confirmed: dict[str, Note] = {}  # the last committed progress, also of partitions that were lost since

    async def take(self, numbers: Collection[int], clock: float) -> None:
        """Acquire partitions, and start reading them. `clock` is the broker's time minus the monotonic time."""
        epoch = self._history.epoch()
        notes = await read_progress(self._log, self._topic, encode_name(self._group), numbers)
        tombstone = await read_tombstone(self._log, self._topic, self._group)

        taken = []
        for note in notes:
            self._check_against_confirmed(note)
            progress, truncation = await surviving_progress(self._log, self._topic, note)
            if truncation is not None:
                self.report_loss(TRUNCATED, truncation.stored_at)
            taken.append(progress.taken_by(uuid.uuid4().hex, time.monotonic() + clock))

        claims = [
            Note(note.place, progress.packed(), note.revision) for note, progress in zip(notes, taken, strict=True)
        ]
        for note, progress, revision in zip(notes, taken, await self._log.write(claims), strict=True):
            if revision is not None:
                partition = Partition(note.place, revision, progress, clock, tombstone)
                reader = asyncio.create_task(self._read(partition, epoch), name=note.place)
                reader.add_done_callback(self.readers.pop)
                self.partitions[partition.number] = partition
                self.readers[reader] = partition

    def _check_against_confirmed(self, note: Note) -> None:
        """Report a loss if a partition's progress is behind what this consumer stored before it lost the partition."""
        confirmed = self._confirmed.pop(note.place, None)
        stored = CommittedState.read(note)
        if confirmed is not None and stored.finished < CommittedState.read(confirmed).finished:
            self.report_loss(PROGRESS_LOST, stored.written_at or None)

    async def release(self, partitions: Collection[Partition]) -> None:
        """Record that partitions have no owner, and drop them. None of their handlers may be running."""
        for partition in partitions:
            partition.release_all()
            partition.retiring = True
            partition.progress.owner = ""
            partition.version = partition.version + 1

        try:
            await self.store(partitions)
        finally:
            self.drop(partitions)

    def drop(self, partitions: Collection[Partition]) -> None:
        """Forget partitions, and stop reading them."""
        for reader, partition in self.readers.items():
            if partition in partitions and self.partitions.get(partition.number) is partition:
                del self.partitions[partition.number]
                partition.account.close()
                reader.cancel()

    def maintain(self) -> None:
        """Wake `commit_changes` if it has work, and the readers for which other buffers have made room."""
        for partition in self.partitions.values():
            partition.wake_reader()
            if partition.written < partition.version:
                self._has_changes.set()

    async def commit_changes(self) -> None:
        """Until cancelled, commit the progress that no settlement has. A heartbeat must not wait for that."""
        while True:
            await self._has_changes.wait()
            self._has_changes.clear()
            try:
                await self.store(list(self.partitions.values()))
            except Exception as error:  # the error is passed to the worker, and the next heartbeat retries
                if not isinstance(error, BrokerUnavailable | ConfigurationError):
                    logger.exception("%s: the progress cannot be stored", self._member.label)
                self._member.fail(self._member.label, error)

    async def store(self, partitions: Collection[Partition]) -> Collection[Partition]:
        """Commit the progress of partitions, together with all other pending commits. Return the lost partitions."""
        versions = [(partition, partition.version) for partition in partitions]
        async with self._writing:
            while any(
                partition.written < version and self.partitions.get(partition.number) is partition
                for partition, version in versions
            ):
                await self._write(
                    [partition for partition in self.partitions.values() if partition.written < partition.version]
                )

        return {partition for partition, version in versions if partition.written < version}

    async def _write(self, partitions: Sequence[Partition]) -> None:
        versions = [partition.version for partition in partitions]
        now = time.monotonic()
        self.written_at = now
        notes = [
            Note(partition.place, partition.packed(now + partition.clock), partition.revision)
            for partition in partitions
        ]

        # A long retry must be stored before the progress that marks its record as finished
        for partition, pending_retries in [
            (partition, list(partition.pending_retries)) for partition in partitions if partition.pending_retries
        ]:
            await self._log.write(pending_retries)
            del partition.pending_retries[: len(pending_retries)]

        revisions = await self._log.write(notes)
        for partition, version, note, revision in zip(partitions, versions, notes, revisions, strict=True):
            if revision is None:
                await self._handle_conflict(partition)
            else:
                partition.revision = revision
                partition.written = version
                partition.progress.written_at = now + partition.clock
                self._confirmed[partition.place] = note

        self._member.changed.set()  # a partition may have been waiting for this commit to deliver more

    async def _handle_conflict(self, partition: Partition) -> None:
        """Find out why a write of a partition's progress was refused."""
        notes = await self._log.notes(partition.place, 1)
        if notes and notes[0].revision == partition.revision:
            raise self._member.unavailable("the progress is not stored", RuntimeError("the broker was busy"))

        self._reconcile(partition, notes)

    def _reconcile(self, partition: Partition, notes: Sequence[Note]) -> None:
        """Keep a partition only if its stored progress is this consumer's last confirmed write, or a later one.

        A later write is one whose reply was lost. An earlier write means that the broker went back in time. The
        partition is then dropped, so that its next owner resumes from the progress that has survived (S5).
        """
        stored = CommittedState.read(notes[0]) if notes else CommittedState()
        if stored.owner != partition.owner:
            self.drop([partition])
        elif stored.written_at < partition.progress.written_at:
            self.report_loss(PROGRESS_LOST, stored.written_at)
            self.drop([partition])
        else:
            partition.revision = notes[0].revision or 0

    def report_loss(self, evidence: str, since: float | None) -> None:
        """Log a data loss, unless another partition of this consumer has just reported it."""
        if self._loss_throttle.admit():
            report_data_loss(logger, f"topic '{self._topic}', group '{self._group}'", evidence, since=since)

    async def _verify(self, partition: Partition) -> None:
        """Drop a partition if the broker has lost its progress, or records that were read from it (S5)."""
        async with self._writing:
            self._reconcile(partition, await self._log.notes(partition.place, 1))
        if not self._owns(partition):
            return

        topic = encode_name(self._topic)
        if truncation := await self._history.truncation(
            topic, partition.number, partition.read_to, partition.progress.stored_until
        ):
            self.report_loss(TRUNCATED, truncation.stored_at)
            self.drop([partition])

    def _owns(self, partition: Partition) -> bool:
        return self.partitions.get(partition.number) is partition

    async def _read(self, partition: Partition, verified_epoch: int) -> None:
        """Fill the window of a partition until the partition is dropped."""
        backoff = RetryDelay(first=0.1)
        has_failed = False
        while self._owns(partition):
            try:
                while not partition.wants_more:
                    partition.drained.clear()
                    await partition.drained.wait()

                if has_failed:  # a data loss may be the reason, and then every read would fail
                    await self._redeclare()
                    await self._verify(partition)

                epoch = self._history.epoch()
                records = await self._fetch(partition, is_verified=epoch == verified_epoch)
                newest = self._history.newest_read(encode_name(self._topic), partition.number)
                # After a reconnect, the records may not follow those in the window
                if self._history.epoch() != verified_epoch:
                    await self._verify(partition)
                    verified_epoch = epoch  # the records may predate the reconnect, so the next read verifies them
                if not self._owns(partition):
                    return

                self._accept(partition, records, newest)
                del records  # they would stay in memory during the next wait, outside the budget
                has_failed = False
                backoff.reset()
                while partition.progress.period <= (
                    due := int((time.monotonic() + partition.clock + RETURN_EARLY_SECONDS) // PERIOD_SECONDS)
                ):
                    await self._return_retries(partition, due)
            except Exception as error:  # the error is passed to the worker, and this task retries
                if not isinstance(error, BrokerUnavailable | ConfigurationError):
                    logger.exception("%s: partition %d cannot be read", self._member.label, partition.number)
                self._member.fail(f"partition {partition.number} of {self._member.label}", error)
                has_failed = True
                await asyncio.sleep(backoff.longer())

    async def _fetch(self, partition: Partition, *, is_verified: bool) -> Sequence[Record]:
        """Read the next records. Unless something depends on an empty result, wait until the next period is due."""
        due = partition.progress.period * PERIOD_SECONDS - RETURN_EARLY_SECONDS - partition.clock
        # A whole second, so that all partitions wake together
        until = ceil(due) if is_verified and not partition.progress.suspects else None
        topic = encode_name(self._topic)
        return await self._fast_paths.read(topic, partition.number, partition.read_after, partition.account, until)

    def _accept(self, partition: Partition, records: Sequence[Record], newest: int) -> None:
        """Add records to the window of a partition. `newest` is the latest storage time among them."""
        partition.fetched(records, self._topic, self._group)
        if not records:
            return

        # The time bounds all earlier records only if the batch ends at the highest position that was read
        if records[-1].position == partition.read_to:
            partition.progress.stored_until = max(partition.progress.stored_until, newest)
        self._member.changed.set()

    async def _return_retries(self, partition: Partition, last: int) -> None:
        """Move a batch of retries from the partition's next period back to its log.

        A crash in between duplicates the retries, but loses none.

        Args:
            partition: The partition.
            last: The latest period that is due. If the partition has no retries at all, earlier periods are skipped.
        """
        if partition.pending_retries:  # some of these may belong to the period
            await self.store([partition])

        period = partition.progress.period
        notes = await self._log.notes(f"{partition.retries}.{period}.*", RETRY_BATCH_SIZE)
        if not notes:
            can_skip = period < last and not await self._log.count(f"{partition.retries}.*.*")
            partition.progress.period = last if can_skip else period + 1
            if partition.progress.period // PERIODS_PER_WRITE != period // PERIODS_PER_WRITE:
                partition.version += 1
            return

        results = await self._log.append(encode_name(self._topic), [unpack_record(note) for note in notes])
        if moved := [note for note, result in zip(notes, results, strict=True) if isinstance(result, int)]:
            await self._log.write([Note(note.place, b"", note.revision) for note in moved])

        for result in results:
            if isinstance(result, Exception):
                raise self._member.unavailable("a long retry cannot return to its log", result)
