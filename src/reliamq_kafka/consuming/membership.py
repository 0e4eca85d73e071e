"""One member of a Kafka group on one topic: it joins and leaves the group, and fetches the records of its partitions.

Each partition of the member has a window, which decides which records may be delivered.  Nothing is delivered from a
partition of another member.  Before the group takes a partition away, the member commits its progress.  If no other
member gets the partition, this one goes on where it was.  The subscription takes care of leases and settlements.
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
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from aiokafka.errors import IllegalStateError, KafkaError, OffsetOutOfRangeError

from reliamq.parts.closing import close_in_time
from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import Presence
from reliamq.parts.window import Entry
from reliamq.runtime.tasks import run_shielded
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.groups import DeclaredGroup, Groups
from reliamq_kafka.consuming.commits import Commits, NoLongerMember
from reliamq_kafka.consuming.window import Fetched, PartitionWindow, entry_of, now
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log, group_id
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.divergence import Divergence, anchor_before, find_divergence
from reliamq_kafka.wire.fetch_guard import FetchGuard
from reliamq_kafka.wire.members import answered_in_time, fetch, fetch_only, join_group, leave, new_member
from reliamq_kafka.wire.private import (
    WholeRecords,
    generation_of,
    known_positions,
    let_fetches_wait,
    note_heartbeats,
    screen_fetches,
)
from reliamq_kafka.wire.progress import Progress, anchor_of, decode, reach
from reliamq_kafka.wire.records import Record

__all__ = ["Membership"]

logger = logging.getLogger("reliamq.kafka")
POLL_SECONDS, WAIT_SECONDS = 0.1, 0.5
"""How long the member waits for records before it looks at its windows again, and how long a broker waits for them."""
HURRY_SECONDS, HURRIED_WAIT_SECONDS = 1.0, 0.02
"""For so long after a window has become full, the member and the brokers wait only so long.

The client sends a broker one fetch at a time.  So a partition whose window has room again must wait for the end of a
fetch from other partitions, which may have no records.  A window that empties more slowly lasts through that wait.
"""
RECORDS_AT_ONCE = 1000
"""The most records in one fetch.  It is small, because heartbeats wait while the client unpacks the records."""
REJOIN_SECONDS = 0.5
LOOK_SECONDS = 2.0
SETTLE_SECONDS = 2.0
"""How long a group waits for deliveries whose handler has not started: the worker releases them as soon as it can."""
HANDOVER_PART = 0.8
"""The part of the rebalance timeout for handlers that run.  The rest is for the last commit and for joining."""
CUT_OFF_SESSIONS = 2
"""After this many session timeouts without an answer to a heartbeat, the worker is not ready."""


@dataclass(frozen=True, slots=True)
class _Opened:
    """A partition's new window, with the anchor of its position and the commit from which it was made."""

    window: PartitionWindow
    anchor: Anchor | None
    commit: tuple[int, str] | None


class _Listener(aiokafka.ConsumerRebalanceListener):  # type: ignore[misc]  # the client has no types
    """Tells the membership which partitions its consumer gets and loses."""

    def __init__(self, membership: Membership, consumer: AIOKafkaConsumer) -> None:
        self._consumer = consumer
        # leaving: the member is leaving its group, so its last commit must not be held up
        # deaf: the member has left its group, so what this consumer still hears of partitions is ignored
        self._membership, self.leaving, self.deaf = membership, False, False

    async def on_partitions_revoked(self, revoked: Collection[TopicPartition]) -> None:
        if not self.deaf:
            await self._membership.hand_over(self)

    async def on_partitions_assigned(self, assigned: Collection[TopicPartition]) -> None:
        # A broker answers questions about a log only after a fetch on the same connection, which may wait for records.
        # So nothing is fetched before these partitions have windows
        self._consumer.pause(*assigned)
        if not self.deaf:
            self._membership.note(assigned)


class Membership(Presence):
    """Keeps a member in its Kafka group while its worker asks for messages, and fetches the messages."""

    def __init__(self, admin: Admin, settings: KafkaSettings, topic: str, group: str) -> None:
        self._group = group_id(topic, group)
        # The pause is longer than for other brokers, because joining disturbs all members
        super().__init__(f"group {self._group}", logger, (KafkaError, OSError), rejoin_seconds=REJOIN_SECONDS)
        self._admin, self._settings, self._topic, self._name = admin, settings, topic, group
        self.windows: dict[int, PartitionWindow] = {}  # by the number of the partition
        self._guard = FetchGuard(admin, topic)
        self.commits = Commits(
            admin, settings, topic, self._group, self.windows, anchor=self._guard.anchor, reopen=self._reopen
        )
        # recalled: the group is taking partitions back or distributing them, so nothing may be delivered or started
        # settled: set whenever a delivery has ended
        self.recalled, self.settled = False, asyncio.Event()
        self._heard_at = -math.inf
        self._missing: Collection[int] | None = None  # this member's, still without a window
        self._restore_at = 0.0

    @property
    def is_sure(self) -> bool:
        """Whether this member certainly still has its partitions (C3)."""
        # Without heartbeats the group gives them to others
        return not self.recalled and time.monotonic() < self._heard_at + self._settings.session_timeout_seconds

    @property
    def is_cut_off(self) -> bool:
        """Whether heartbeats have gone unanswered for longer than a failover of the coordinator takes."""
        silent_seconds = time.monotonic() - self._heard_at
        return not self.recalled and silent_seconds > CUT_OFF_SESSIONS * self._settings.session_timeout_seconds

    def _hear(self, at: float) -> None:
        if at > self._heard_at + self._settings.session_timeout_seconds:
            self.changed.set()
        self._heard_at = at

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        if isinstance(error, BrokerUnavailable):
            return error
        return BrokerUnavailable(self._settings.url, f"{what}: {error!r}")

    def handed(self) -> int:
        """Return how many deliveries the worker still has."""
        return sum(window.handed for window in self.windows.values())

    # --- in the group ----------------------------------------------------------------------------------------------

    async def join(self) -> None:
        """Join the group, fetch records until `is_idle` says that the worker needs none, and leave the group."""
        consumer = self._new_consumer()
        listener = _Listener(self, consumer)
        try:
            await answered_in_time(self._settings, self._group, join_group(consumer, self._topic, listener))
            self.commits.attach(consumer)
            self.joined = True
            screen_fetches(consumer, self._guard.screen)
            note_heartbeats(consumer, self._hear)
            await self._fetch_until_idle(consumer)
        finally:
            # Also when cancelled: others can then have the partitions at once (C8)
            await run_shielded(self._leave(consumer, listener))

    def _new_consumer(self) -> AIOKafkaConsumer:
        # The client keeps state in the class, so no two consumers share it
        class Sticky(StickyPartitionAssignor):  # type: ignore[misc]  # the client has no types
            """Distributes the partitions so that each member keeps as many of its own as possible."""

        name, read = self._settings.member_name, WholeRecords(self._read)
        return new_member(self._settings, self._group, Sticky, group_instance_id=name, value_deserializer=read)

    def _read(self, part: TopicPartition, record: Record) -> Entry[Fetched]:
        """Return a record of a partition as its window takes it.  The client calls this while it unpacks records."""
        return entry_of(self._topic, record)

    async def _fetch_until_idle(self, consumer: AIOKafkaConsumer) -> None:
        hurries_until = -math.inf
        while not self.is_idle():
            await self._check_for_rollback()
            if self._missing is not None and time.monotonic() >= self._restore_at:
                await self._restore(consumer, self._missing)
            # Fetch nothing from a partition while enough of its records wait in memory (C10)
            if fetch_only(consumer, self._topic, {number: one.wants_more() for number, one in self.windows.items()}):
                hurries_until = time.monotonic() + HURRY_SECONDS
            wait = HURRIED_WAIT_SECONDS if time.monotonic() < hurries_until else WAIT_SECONDS
            let_fetches_wait(consumer, wait)
            # Only this task fetches, and it is not cancelled while the consumer is in use: see answered_in_time
            fetched = await fetch(consumer, self._settings, self._group, min(wait, POLL_SECONDS), RECORDS_AT_ONCE)
            for part, entries in fetched.items():
                self._take_in(part.partition, entries)
            self._pass_over(consumer)

    async def _check_for_rollback(self) -> None:
        """Reopen the partitions whose log or committed offset is no longer what this member has seen."""
        if diverged := self._guard.diverged() & self.windows.keys():
            self._reopen(diverged)

        if not self.recalled:
            with suppress(BrokerUnavailable):  # the next commit repeats the check, and reports the error
                await self.commits.verify()

    def _reopen(self, partitions: Collection[int]) -> None:
        """Discard the windows of these partitions, and have new ones made from the broker's state."""
        self._drop(partitions)
        if not self.recalled:  # otherwise all assigned partitions without a window are restored anyway
            self._missing = [*(self._missing or ()), *partitions]
            self._restore_at = 0.0

    def _pass_over(self, consumer: AIOKafkaConsumer) -> None:
        """Count as read what the client never returns: ends of transactions, and messages of aborted ones.

        If the client went back, because the log was cut off or replaced, the partition begins anew there.
        """
        if self.recalled:  # the client's positions do not belong to the windows now
            return
        windows = {TopicPartition(self._topic, number): window for number, window in self.windows.items()}
        for part, position in known_positions(consumer, windows).items():
            if position < windows[part].position:
                self._begin_anew(part.partition, position)
            else:  # also if the next records were removed: the client then goes on at the start of the log
                windows[part].pass_over(position)

    def _take_in(self, number: int, entries: Sequence[Entry[Fetched]]) -> None:
        window = self.windows.get(number)
        if window is None or self.recalled:  # the partition may be another member's: these are fetched again
            return
        if entries and entries[0].position < window.position:
            window = self._begin_anew(number, entries[0].position)
        window.fetched(entries)
        self.had_share = True
        self.changed.set()

    def _begin_anew(self, number: int, offset: int) -> PartitionWindow:
        """Begin again at `offset` in a partition that has lost its last records, and return the new window."""
        self._report_truncation(number, self.windows[number].position, offset)
        self._guard.follow(number, None)
        # The old window would skip the new records, up to the offset that it had come to
        window = self.windows[number] = self._window(number, Progress(offset, offset, offset))
        return window

    async def _leave(self, consumer: AIOKafkaConsumer, listener: _Listener) -> None:
        self.recalled, self._missing = True, None
        listener.leaving = True
        await self._write_all()
        self._drop(list(self.windows))
        self.commits.consumer, listener.deaf = None, True
        await close_in_time(leave(consumer), f"the member of group {self._group}")

    # --- partitions come and go ------------------------------------------------------------------------------------

    async def hand_over(self, listener: _Listener) -> None:
        """Wait a limited time for running handlers, then commit, because the group takes back the partitions (C3).

        listener: the caller, which knows whether its consumer is leaving the group.
        """
        # The member learns later which partitions it keeps, and keeps all windows until then
        self.recalled, self._missing = True, None
        self.changed.set()
        await self._wait_for_handlers()
        if not listener.deaf:
            await self._write_all()
        if not listener.leaving:
            self.commits.allowed.clear()

    async def _wait_for_handlers(self) -> None:
        began = time.monotonic()
        while self.handed():
            started = any(window.started for window in self.windows.values())
            patience = self._settings.rebalance_timeout_seconds * HANDOVER_PART if started else SETTLE_SECONDS
            left = began + patience - time.monotonic()
            if left <= 0:
                return
            self.settled.clear()
            await wait_for_event(self.settled, min(left, SETTLE_SECONDS))

    async def _write_all(self) -> None:
        """Commit the progress of all partitions, so that their next owners go on there."""
        # If a handler is still running, the next owner treats its record as after a crash
        self.commits.clean = self.stopping or not self.handed()
        self.commits.allowed.set()
        unwritten = any(window.written < window.version for window in self.windows.values())
        try:
            if self.windows:
                await self.commits.commit()
        except (NoLongerMember, BrokerUnavailable) as error:
            if unwritten:
                logger.warning("group %s: left without a last commit; some may come again: %r", self._group, error)
            self._drop(list(self.windows))
        finally:
            self.commits.clean = False

    def note(self, assigned: Collection[TopicPartition]) -> None:
        """Remember which partitions the group has given to this member."""
        # The fetching task opens their windows later, because heartbeats wait while this callback of the client runs
        self.recalled, self._missing, self._restore_at = True, [part.partition for part in assigned], 0.0
        self._hear(time.monotonic())

    async def _restore(self, consumer: AIOKafkaConsumer, missing: Collection[int]) -> None:
        """Give these partitions windows: the old one if no other member had the partition meanwhile, else a new one."""
        self._restore_at = time.monotonic() + LOOK_SECONDS
        generation = generation_of(consumer)
        commits = await self._admin.commits(self._group, self._topic, list(missing)) if missing else {}
        # These windows are kept, because nobody else had their partitions meanwhile
        stay = {number for number in missing if self.commits.wrote(number, commits.get(number))}
        opened = await self._found(set(missing) - stay, commits)
        if self._missing is not missing or generation != generation_of(consumer):  # they changed hands again
            return
        windows = {number: one.window for number, one in opened.items()}
        if self.recalled:  # the group has just shared out its partitions
            self._drop([number for number in self.windows if number not in stay])
            # If such a partition came back much later, its old anchor would report a loss that is long repaired.
            self._guard.forget_others(missing)
            windows |= self.windows
        for number, window in windows.items():
            with suppress(IllegalStateError):  # the partition is changing hands
                consumer.seek(TopicPartition(self._topic, number), window.position)
                self.windows[number] = window
                if number in opened:
                    self._guard.follow(number, opened[number].anchor)
                    self.commits.expect(number, opened[number].commit)
        # Partitions without a leader are tried again later
        self._missing = [number for number in missing if number not in self.windows] or None
        self.recalled, self.commits.generation = False, generation
        self.commits.allowed.set()
        if len(commits) < len(missing):  # for example after partitions were added: an audit must find the group there
            # Not at once: the group's broker may not have heard of the new partitions, and would refuse the commit
            asyncio.get_running_loop().call_later(LOOK_SECONDS, self.commits.ask)
        self.changed.set()

    async def _found(self, numbers: Collection[int], commits: Mapping[int, tuple[int, str]]) -> dict[int, _Opened]:
        """Return new windows for those partitions that have a leader, beginning where the group's `commits` say."""
        if not numbers:
            return {}
        logs = await self._admin.logs(self._topic, numbers)
        group = await self._declared() if any(log.partition not in commits for log in logs) else None

        opened = {}
        for log in logs:
            try:
                opened[log.partition] = await self._open(log, commits.get(log.partition), group)
            except KafkaError as error:
                if not error.retriable and not isinstance(error, OffsetOutOfRangeError):
                    raise
                logger.info("group %s: cannot read partition %d yet; retrying: %r", self._group, log.partition, error)
        return opened

    async def _open(self, log: Log, commit: tuple[int, str] | None, group: DeclaredGroup | None) -> _Opened:
        """Make a partition's window. If the log was truncated, the window starts where the log diverges."""
        anchor = None if commit is None else anchor_of(*commit)
        divergence = await self._find_divergence(log, anchor)

        last_fetched = self._guard.anchor(log.partition)
        if divergence is None and last_fetched != anchor:
            # A commit with an intact anchor is valid even if later records are lost, as after a restore.
            later_divergence = await self._find_divergence(log, last_fetched)
            divergence = later_divergence if anchor is None else None

        if divergence is None:
            progress = self._progress_of(log.partition, commit, log.first, log.end, group)
        else:
            offset = log.first if commit is None else max(log.first, min(commit[0], divergence.offset))
            progress = Progress(offset, offset, offset)
            anchor = None

        anchor = anchor or await anchor_before(self._admin, log, progress.known)
        return _Opened(self._window(log.partition, progress), anchor, commit)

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

    def _window(self, number: int, progress: Progress) -> PartitionWindow:
        return PartitionWindow(self._name, progress, now(), number, self.settled)

    async def _declared(self) -> DeclaredGroup | None:
        declared = await Groups(self._admin, self._settings).of(self._topic)
        return next((group for group in declared if group.id == self._group), None)

    def _progress_of(
        self, partition: int, commit: tuple[int, str] | None, start: int, end: int, group: DeclaredGroup | None
    ) -> Progress:
        """Return the progress with which the window of a partition begins.

        commit: the committed offset and metadata, if any.  group: says where to begin without a commit.
        start, end: the offset of the log's first record, and the one after its last.
        """
        if commit is None:  # the group's declaration says where it begins
            offset = start if group is None else group.begins_at(partition, start, end)
            logger.error(
                "group %s has no position on partition %d and begins at %d; what it handled before comes again",
                *(self._group, partition, offset),
            )
            return Progress(offset, offset, offset)
        offset, metadata = commit
        reached = reach(offset, metadata)
        if offset < start:
            # Trimming while the group is declared can do that and loses nothing; else an administrator did it
            self._log_removed(partition, offset, start)
            return Progress(start, start, start)
        if reached > end:
            first, limit = (offset, end) if offset <= end else (start, start)
            self._report_truncation(partition, reached, first)
            return Progress(first, first, limit)
        progress = decode(offset, metadata) or Progress(offset, offset, offset)
        # The previous owner cannot have delivered records that do not exist yet, so they need not run one at a time.
        return replace(progress, limit=min(progress.limit, end))

    def _log_removed(self, partition: int, offset: int, start: int) -> None:
        """Log that a partition's log begins at `start`, although the group had come only to `offset`."""
        logger.error(
            "group %s, partition %d: the records from %d to %d were removed before the group came to them",
            *(self._group, partition, offset, start - 1),
        )

    def _drop(self, partitions: Collection[int]) -> None:
        for number in partitions:
            self.windows.pop(number, None)
        self.commits.forget(partitions)
        self.changed.set()
