"""One consumer's membership in a consumer group: joining, rebalancing, fetching and leaving.

Each assigned partition has a window, which decides which records may be delivered. Nothing is delivered from a
partition that belongs to another consumer. Progress is committed before a partition is revoked. If the partition comes
back without another owner in between, its window is kept. Leases and settlements are handled by the subscription.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import aiokafka
from aiokafka import TopicPartition
from aiokafka.errors import IllegalStateError, KafkaError, OffsetOutOfRangeError

from reliamq.parts.closing import close_in_time
from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import IDLE_SECONDS, Presence
from reliamq.parts.window import Entry
from reliamq.runtime.read_ahead import buffer_account
from reliamq.runtime.tasks import run_shielded
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_kafka.catalog.deletions import DeletionReader
from reliamq_kafka.catalog.groups import DeclaredGroup, DeletedGroup, GroupTable
from reliamq_kafka.consuming.assignor import Workload, sticky_assignor
from reliamq_kafka.consuming.commits import MembershipLost, OffsetCommitter
from reliamq_kafka.consuming.quiet import QuietFetches
from reliamq_kafka.consuming.read_ahead import ReadAhead
from reliamq_kafka.consuming.window import Fetched, PartitionWindow, entry_of, now
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log, group_id
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.divergence import Divergence, anchor_before, find_divergence
from reliamq_kafka.wire.group_consumers import (
    call_with_timeout,
    create_group_consumer,
    fetch,
    join_group,
    leave,
    pause_and_resume,
)
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.private.coordinator import generation_of, observe_heartbeats
from reliamq_kafka.wire.private.fetching import known_positions
from reliamq_kafka.wire.progress import PartitionProgress, anchor_of, decode, finished_end
from reliamq_kafka.wire.records import Record
from reliamq_kafka.wire.shared_fetch import WAIT_SECONDS
from reliamq_kafka.wire.truncation import TruncationDetector

__all__ = ["Membership"]

logger = logging.getLogger("reliamq.kafka")
POLL_SECONDS = 0.1
"""How often the windows are checked while one of them waits for something other than records."""
FAST_POLL_PERIOD_SECONDS = 1.0
FAST_POLL_SECONDS = 0.02
"""For `FAST_POLL_PERIOD_SECONDS` after a window fills up, polls and fetches wait only this long.

aiokafka sends a broker one fetch at a time. A partition that is resumed must therefore wait for the end of a fetch
from other partitions, which may have no records. A window that drains more slowly outlasts that wait.
"""
MAX_POLL_RECORDS = 400
"""The maximum number of records in a poll. It is small, because unpacking the records delays heartbeats."""
REJOIN_SECONDS = 0.5
METADATA_RETRY_SECONDS = 2.0
SETTLE_SECONDS = 2.0
"""How long a rebalance waits for deliveries whose handlers have not started. The worker releases them promptly."""
REVOKE_FRACTION = 0.8
"""The fraction of the rebalance timeout that running handlers get. The rest is for the last commit and rejoining."""
UNREADY_SESSIONS = 2
"""After this many session timeouts without an answer to a heartbeat, the worker is not ready."""


@dataclass(frozen=True, slots=True)
class _Opened:
    """A partition's new window, with the anchor of its position and the commit from which it was made."""

    window: PartitionWindow
    anchor: Anchor | None
    commit: tuple[int, str] | None


class _Listener(aiokafka.ConsumerRebalanceListener):  # type: ignore[misc]  # the client has no types
    """Forwards a consumer's rebalance callbacks to its membership."""

    def __init__(self, membership: Membership, consumer: Consumer) -> None:
        self._consumer = consumer
        self._membership = membership
        self.leaving = False  # the consumer is leaving its group, so its last commit must not be blocked
        self.has_left = False  # further callbacks are ignored

    async def on_partitions_revoked(self, revoked: Collection[TopicPartition]) -> None:
        if not self.has_left:
            await self._membership.on_revoked(self)

    async def on_partitions_assigned(self, assigned: Collection[TopicPartition]) -> None:
        # Requests about a log queue behind a fetch on the same connection, which may be waiting for records. So fetch
        # nothing until these partitions have windows.
        self._consumer.pause(*assigned)
        if not self.has_left:
            self._membership.on_assigned(assigned)


class Membership(Presence):
    """Keeps a consumer in its group while its worker asks for messages, and fetches them.

    Attributes:
        windows: The window of each assigned partition, by number.
        rebalancing: True from the revocation of the partitions until the new assignment is opened. No message may be
            delivered or started meanwhile.
        assignments: How many assignments the consumer has received.
        settled: Set whenever a delivery ends.
        predecessor: A deleted group that had the same name.
        read_ahead: Limits the fetches. None while the consumer is not in its group.
    """

    def __init__(
        self, admin: Admin, settings: KafkaSettings, topic: str, group: str, workload: Workload | None = None
    ) -> None:
        self._group = group_id(topic, group)
        # The backoff is longer than for other brokers, because each join rebalances the whole group.
        super().__init__(f"group {self._group}", logger, (KafkaError, OSError), rejoin_seconds=REJOIN_SECONDS)
        self._admin = admin
        self._settings = settings
        self._topic = topic
        self._name = group
        self._workload = workload
        self.windows: dict[int, PartitionWindow] = {}
        self._detector = TruncationDetector(admin, topic)
        self.commits = OffsetCommitter(
            admin, settings, topic, self._group, self.windows, anchor=self._detector.anchor, reopen=self._reopen
        )
        self.rebalancing = False
        self.assignments = 0
        self.settled = asyncio.Event()
        self.predecessor: DeletedGroup | None = None
        self.read_ahead: ReadAhead | None = None
        self._should_poll = asyncio.Event()
        self._deletions = DeletionReader(admin, settings)
        self._heartbeat_at = -math.inf
        self._unopened: Collection[int] | None = None  # assigned partitions that have no window yet
        self._restore_at = 0.0

    @property
    def is_sure(self) -> bool:
        """Whether this consumer certainly still owns its partitions (C3)."""
        # Without heartbeats, the group reassigns them after the session timeout.
        return not self.rebalancing and time.monotonic() < self._heartbeat_at + self._settings.session_timeout_seconds

    @property
    def is_cut_off(self) -> bool:
        """Whether heartbeats have gone unanswered for longer than a failover of the coordinator takes."""
        silent_seconds = time.monotonic() - self._heartbeat_at
        return not self.rebalancing and silent_seconds > UNREADY_SESSIONS * self._settings.session_timeout_seconds

    def _record_heartbeat(self, sent_at: float) -> None:
        if sent_at > self._heartbeat_at + self._settings.session_timeout_seconds:
            self.changed.set()
        self._heartbeat_at = sent_at

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        if isinstance(error, BrokerUnavailable):
            return error
        return BrokerUnavailable(self._settings.url, f"{what}: {error!r}")

    def handed(self) -> int:
        """Return the number of unsettled deliveries."""
        return sum(window.handed for window in self.windows.values())

    # --- joining, fetching and leaving -----------------------------------------------------------------------------

    async def join(self) -> None:
        """Join the group, fetch records until `is_idle` says that the worker needs none, and leave the group."""
        await self._check_for_deletion()

        consumer = self._new_consumer()
        listener = _Listener(self, consumer)
        account = buffer_account()
        try:
            self.read_ahead = ReadAhead(
                consumer, QuietFetches(consumer, self._admin, self._detector), self.windows, account
            )
            consumer.on_fetch = self.read_ahead.fetch
            self._should_poll = consumer.has_news

            await call_with_timeout(self._settings, self._group, join_group(consumer, self._topic, listener))
            self.commits.attach(consumer)
            self.joined = True
            consumer.screen = self._detector.screen
            observe_heartbeats(consumer, self._record_heartbeat)
            await self._fetch_until_idle(consumer, self.read_ahead)
        finally:
            self.read_ahead = None
            account.close()
            # Leave even when cancelled, so that the partitions are reassigned immediately (C8).
            await run_shielded(self._leave(consumer, listener))

    async def _check_for_deletion(self) -> None:
        # An idle consumer is not in its group, so it cannot prevent a deletion. It would then repeat the whole log.
        deleted = (await self._deletions.read()).get((self._topic, self._name))
        if deleted is not None and not deleted.is_declared_again:
            raise ConfigurationError(
                f"group '{self._name}' of topic '{self._topic}' was deleted; stop this worker, or restart it to "
                "declare the group again"
            )
        self.predecessor = deleted

    def _new_consumer(self) -> Consumer:
        assignor = sticky_assignor(self._workload, self._topic, self._name)
        name = self._settings.member_name
        return create_group_consumer(self._admin, self._settings, self._group, assignor, group_instance_id=name)

    def _read(self, part: TopicPartition, record: Record) -> Entry[Fetched]:
        """Convert a record to a window entry."""
        return entry_of(self._topic, record)

    async def _fetch_until_idle(self, consumer: Consumer, read_ahead: ReadAhead) -> None:
        fast_until = -math.inf
        while not self.is_idle():
            self._should_poll.clear()
            await self._check_for_rollback()
            if self._unopened is not None and time.monotonic() >= self._restore_at:
                await self._restore(consumer, self._unopened)
                read_ahead.restart()

            # Pause each partition whose window is full (C10), or whose records are held.
            held = self._poll_held()
            should_fetch = {number: window.wants_more() for number, window in self.windows.items()}
            should_fetch |= dict.fromkeys(held, False)
            if pause_and_resume(consumer, self._topic, should_fetch):
                fast_until = time.monotonic() + FAST_POLL_PERIOD_SECONDS
            wait = FAST_POLL_SECONDS if time.monotonic() < fast_until else WAIT_SECONDS
            read_ahead.wait_seconds = wait

            if await self._poll(consumer, read_ahead):
                read_ahead.update(is_starved=False)
            elif wait == WAIT_SECONDS and all(should_fetch.values()) and self._unopened is None and self._busy:
                # The worker has a request open, so the consumer cannot become idle sooner, except through `abandon`.
                await wait_for_event(self._should_poll, IDLE_SECONDS)
            else:
                await wait_for_event(self._should_poll, min(wait, POLL_SECONDS))

    async def _poll(self, consumer: Consumer, read_ahead: ReadAhead) -> bool:
        """Move fetched records to their windows, and return whether there were any."""
        # Only this task polls, and it is not cancelled while the consumer is in use: see `fetch`.
        fetched = await fetch(consumer, self._settings, self._group, 0, MAX_POLL_RECORDS)
        for part, records in fetched.items():
            self._add_fetched(part.partition, [self._read(part, record) for record in read_ahead.admit(part, records)])
        self._sync_positions(consumer)
        return bool(fetched)

    def abandon(self) -> None:
        super().abandon()
        self._should_poll.set()

    def _poll_held(self) -> Collection[int]:
        """Return the partitions that have fetched records which cannot be added to their windows yet."""
        return ()

    async def _check_for_rollback(self) -> None:
        """Reopen the partitions whose log or committed offset is no longer what this consumer has seen."""
        if diverged := self._detector.diverged() & self.windows.keys():
            self._reopen(diverged)

        if not self.rebalancing:
            with suppress(BrokerUnavailable):  # the next commit repeats the check, and reports the error
                await self.commits.verify()

    def _reopen(self, partitions: Collection[int]) -> None:
        """Discard the windows of these partitions, and have new ones made from the broker's state."""
        self._drop(partitions)
        if not self.rebalancing:  # otherwise all assigned partitions without a window are restored anyway
            self._unopened = [*(self._unopened or ()), *partitions]
            self._restore_at = 0.0
            self._should_poll.set()

    def _sync_positions(self, consumer: Consumer) -> None:
        """Advance the windows past offsets that are never returned: transaction markers and aborted records.

        If the consumer's position moved back, because the log was truncated or replaced, restart the partition there.
        """
        if self.rebalancing:  # the consumer's positions do not correspond to the windows now
            return

        held = self._poll_held()
        windows = {
            TopicPartition(self._topic, number): window for number, window in self.windows.items() if number not in held
        }
        for part, position in known_positions(consumer, windows).items():
            if position < windows[part].position:
                self._restart_partition(part.partition, position)
            else:  # also if the next records were deleted, and the consumer has reset to the log start offset
                windows[part].skip_to(position)

    def _add_fetched(self, number: int, entries: Sequence[Entry[Fetched]]) -> None:
        window = self.windows.get(number)
        if window is None or self.rebalancing:  # the partition may be reassigned; the records are fetched again
            return

        if entries and entries[0].position < window.position:
            window = self._restart_partition(number, entries[0].position)
        window.fetched(entries)
        self.had_share = True
        self.changed.set()

    def _restart_partition(self, number: int, offset: int) -> PartitionWindow:
        """Restart a truncated partition at `offset`, and return its new window."""
        self._report_truncation(number, self.windows[number].position, offset)
        self._detector.follow(number, None)
        # The old window would skip the new records up to its old position.
        window = self._new_window(number, PartitionProgress(offset, offset, offset))
        self.windows[number] = window
        return window

    async def _leave(self, consumer: Consumer, listener: _Listener) -> None:
        self.rebalancing = True
        self._unopened = None
        listener.leaving = True
        await self._commit_all()
        self._drop(list(self.windows))
        self.commits.consumer = None
        listener.has_left = True
        await close_in_time(leave(consumer), f"the consumer in group {self._group}")

    # --- rebalancing -----------------------------------------------------------------------------------------------

    async def on_revoked(self, listener: _Listener) -> None:
        """Wait for running handlers, with a timeout, and commit before the partitions are revoked (C3).

        Args:
            listener: The caller, which knows whether its consumer is leaving the group.
        """
        # Keep all windows until the new assignment shows which partitions stay.
        self.rebalancing = True
        self._unopened = None
        self.changed.set()
        await self._wait_for_handlers()
        if not listener.has_left:
            await self._commit_all()
        if not listener.leaving:
            self.commits.allowed.clear()

    async def _wait_for_handlers(self) -> None:
        started_at = time.monotonic()
        while self.handed():
            started = any(window.started for window in self.windows.values())
            timeout = self._settings.rebalance_timeout_seconds * REVOKE_FRACTION if started else SETTLE_SECONDS
            remaining = started_at + timeout - time.monotonic()
            if remaining <= 0:
                return
            self.settled.clear()
            await wait_for_event(self.settled, min(remaining, SETTLE_SECONDS))

    async def _commit_all(self) -> None:
        """Commit the progress of all partitions, so that their next owners resume there."""
        # If a handler is still running, the next owner treats its record as if this consumer had crashed.
        self.commits.clean = self.stopping or not self.handed()
        self.commits.allowed.set()
        has_uncommitted = any(window.written < window.version for window in self.windows.values())
        try:
            if self.windows:
                await self.commits.commit()
        except (MembershipLost, BrokerUnavailable) as error:
            if has_uncommitted:
                text = "group %s: the final offset commit failed; some messages may be redelivered: %r"
                logger.warning(text, self._group, error)
            self._drop(list(self.windows))
        finally:
            self.commits.clean = False

    def on_assigned(self, assigned: Collection[TopicPartition]) -> None:
        """Record the new assignment."""
        # The fetch task opens the windows later, because heartbeats are blocked while this callback runs.
        self.rebalancing = True
        self.assignments += 1
        self._unopened = [part.partition for part in assigned]
        self._restore_at = 0.0
        self._should_poll.set()
        self._record_heartbeat(time.monotonic())

    async def _restore(self, consumer: Consumer, unopened: Collection[int]) -> None:
        """Give each partition a window: its old one if it has had no other owner meanwhile, otherwise a new one."""
        self._restore_at = time.monotonic() + METADATA_RETRY_SECONDS
        generation = generation_of(consumer)
        commits = await self._admin.commits(self._group, self._topic, list(unopened), stable=True) if unopened else {}
        # The stored commit is still this consumer's own, so these windows are up to date.
        retained = {number for number in unopened if self.commits.wrote(number, commits.get(number))}
        opened = await self._open_windows(set(unopened) - retained, commits)
        if self._unopened is not unopened or generation != generation_of(consumer):  # another rebalance has begun
            return

        windows = {number: partition.window for number, partition in opened.items()}
        if self.rebalancing:  # this is a new assignment
            self._drop([number for number in self.windows if number not in retained])
            # If such a partition came back much later, its old anchor would report a loss that is long repaired.
            self._detector.forget_others(unopened)
            windows |= self.windows

        for number, window in windows.items():
            with suppress(IllegalStateError):  # the partition is being reassigned
                consumer.seek(TopicPartition(self._topic, number), window.position)
                self.windows[number] = window
                if number in opened:
                    self._detector.follow(number, opened[number].anchor)
                    self.commits.expect(number, opened[number].commit)

        # Partitions without a leader are retried later.
        self._unopened = [number for number in unopened if number not in self.windows] or None
        self.rebalancing = False
        self.commits.generation = generation
        self.commits.allowed.set()

        # Commit on partitions that have no offset yet, such as added ones, so that an audit finds the group there.
        if len(commits) < len(unopened):
            # Wait first: the coordinator may not know the new partitions yet, and would refuse the commit.
            asyncio.get_running_loop().call_later(METADATA_RETRY_SECONDS, self.commits.request)
        self.changed.set()

    async def _open_windows(
        self, numbers: Collection[int], commits: Mapping[int, tuple[int, str]]
    ) -> dict[int, _Opened]:
        """Return new windows for those partitions that have a leader, starting at the group's commits."""
        if not numbers:
            return {}

        # Fetching continues meanwhile. An anchor that is newer than the log's end offset would look like a truncation.
        fetched = {number: self._detector.anchor(number) for number in numbers}
        logs = await self._admin.logs(self._topic, numbers)
        group = await self._find_declaration() if any(log.partition not in commits for log in logs) else None

        opened = {}
        for log in logs:
            try:
                opened[log.partition] = await self._open(log, commits.get(log.partition), fetched[log.partition], group)
            except KafkaError as error:
                if not error.retriable and not isinstance(error, OffsetOutOfRangeError):
                    raise
                logger.info("group %s: cannot read partition %d yet; retrying: %r", self._group, log.partition, error)
        return opened

    async def _open(
        self, log: Log, commit: tuple[int, str] | None, last_fetched: Anchor | None, group: DeclaredGroup | None
    ) -> _Opened:
        """Make a partition's window. If the log was truncated, the window starts where the log diverges."""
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
        return _Opened(self._new_window(log.partition, progress), anchor, commit)

    async def _find_divergence(self, log: Log, anchor: Anchor | None) -> Divergence | None:
        divergence = await find_divergence(self._admin, log, anchor)
        if anchor is not None and divergence is not None:
            self._report_truncation(log.partition, anchor.offset + 1, divergence.offset, divergence.since)
        return divergence

    def _report_truncation(self, partition: int, reached: int, resumed: int, since: float | None = None) -> None:
        evidence = (
            f"group {self._group} had read partition {partition} up to offset {reached}, but the log was truncated or "
            f"replaced; its records from offset {resumed} on are delivered again"
        )
        report_data_loss(logger, f"topic '{self._topic}'", evidence, since=since)

    def _new_window(self, number: int, progress: PartitionProgress) -> PartitionWindow:
        return PartitionWindow(self._name, progress, now(), number, self.settled)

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
            self._log_removed(partition, offset, start)
            return PartitionProgress(start, start, start)
        if reached > end:
            first, limit = (offset, end) if offset <= end else (start, start)
            self._report_truncation(partition, reached, first)
            return PartitionProgress(first, first, limit)

        progress = decode(offset, metadata) or PartitionProgress(offset, offset, offset)
        # The previous owner cannot have delivered records that do not exist yet, so they need not run one at a time.
        return replace(progress, limit=min(progress.limit, end))

    def _log_removed(self, partition: int, offset: int, start: int) -> None:
        """Log that the log start offset, `start`, is past the group's position, `offset`."""
        logger.error(
            "group %s, partition %d: the records from %d to %d were removed before the group consumed them",
            self._group,
            partition,
            offset,
            start - 1,
        )

    def _drop(self, partitions: Collection[int]) -> None:
        for number in partitions:
            self.windows.pop(number, None)
        self.commits.forget(partitions)
        self.changed.set()
