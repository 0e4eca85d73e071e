"""Advances the checkpoints of a worker's consumer groups, and reports a server that returns older ones (S5)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import anyio

from reliamq.brokers.first_contact import require_checked
from reliamq.durability.checkpoints.losses import describe_gap, find_database_loss, subject_of
from reliamq.durability.reporting import DatabaseLossReporter, DetectorFailures
from reliamq.parts.data_loss import DatabaseLoss, report_data_loss
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.priority import low_priority
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.ticks import aligned
from reliamq.runtime.waits import Effect, Reason
from reliamq.spi import BrokerUnavailable, Checkpoints, KeepsCheckpoints
from reliamq.stores.lock_table.checkpoint_state import DatabaseState
from reliamq.telemetry.health import ComponentHealth
from reliamq.topics.groups import GroupKey

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

__all__ = ["CheckpointMonitor"]

logger = logging.getLogger("reliamq.checkpoints")

BUSY_INTERVAL_SECONDS = 1.0
"""The usual time between two checkpoints. A loss of less data than this may go unreported."""
PAUSE_FACTOR = 10
"""The pause is at least this multiple of a check's duration, so that many workers do not overload a broker."""
MAX_PAUSE_SECONDS = 10.0
IDLE_READ_SECONDS = 15.0
IDLE_WRITE_SECONDS = 60.0
IDLE_POLL_SECONDS = 0.5
POLL_SECONDS = 0.2
SHUTDOWN_SECONDS = 2.0
JOINING_SECONDS = 2.0
JOINING = (Reason.CONNECTING, Reason.NOT_IN_GROUP)

KEEP_ON_BROKER = "keep checkpoints on the broker"
KEEP_IN_DATABASE = "keep checkpoints in the database"


class CheckpointMonitor:
    """Monitors the consumer groups of a worker, or the outbox of a relay, on one broker. Its failures stop neither.

    Args:
        backend: The broker.
        components: For each group, the health state that shows whether it has handled messages.
        database: Keeps the checkpoints across restarts; None if the application has no database.
        groups_with_inbox: The groups for which a loss of the database is reported. The workers of any other group
            need not share a database.
        reporter: Logs a loss of the database.
    """

    def __init__(
        self,
        backend: KeepsCheckpoints,
        components: Mapping[GroupKey, ComponentHealth],
        database: DatabaseCheckpoints | None,
        groups_with_inbox: Collection[GroupKey],
        reporter: DatabaseLossReporter,
    ) -> None:
        self._backend = backend
        self._components = components
        self._groups = list(components)
        self._database = database
        self._broker: Checkpoints | None = None
        self._groups_with_inbox = groups_with_inbox
        self._reporter = reporter
        self._expected = dict.fromkeys(self._groups, 0)  # lower bounds for the checkpoints on the broker
        self._reserved = dict.fromkeys(self._groups, 0)  # lower bounds for the checkpoints in the database
        self._written_at = dict.fromkeys(self._groups, -inf)
        self._other_writes: dict[GroupKey, float] = {}  # when another process was seen to be the last writer
        self._state: DatabaseState | None = None
        self._lead = 0.0
        self._clock_offset = time.time() - time.monotonic()
        self._activity = {group: component.active_at for group, component in components.items()}
        self._represented: set[GroupKey] = set()  # they have handled messages since their own checkpoints
        self._reported: dict[GroupKey, int] = {}
        self._must_record_broker_loss = False
        self._has_reserved = False
        self._has_read_broker = False
        self._lacks_database = False
        self._checked_at = -inf
        self._periodic_read_at = -inf  # with -inf, the next check reads every checkpoint
        self._failures = DetectorFailures()
        self._outages = DetectorFailures(tolerated=2)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Monitor during the block. After a clean exit, write a final checkpoint for the next worker."""
        async with background_tasks(self.run(after_joining=True), name="reliamq checkpoints"):
            yield
            await self.finish()

    @property
    def is_working(self) -> bool:
        """Whether checkpoints are kept in both the database and the broker."""
        return self._has_reserved and not self._failures.counts

    async def may_have_unrecorded_loss(self) -> bool:
        """Return whether the database is behind, or has not been compared with the broker yet. Raises its errors."""
        if self._database is None or self._lacks_database or KEEP_ON_BROKER in self._failures.counts:
            return False
        if not self._has_read_broker:
            return True

        reserved = dict(self._reserved)
        return bool(self._find_database_losses(reserved, await self._database.read(self._groups)))

    async def finish(self) -> None:
        """Write a final checkpoint for the next process, while `run` is still running."""
        if self._broker is not None and (self._active_groups() or self._represented):
            try:
                async with asyncio.timeout(SHUTDOWN_SECONDS):
                    await self._check(self._broker, is_last=True)
            except Exception as error:  # the previous checkpoint stays valid
                logger.info("cannot write the last checkpoint: %s", summarize_error(error))

    async def run(self, *, after_joining: bool = False) -> None:
        """Monitor until cancelled. With `after_joining`, the first check may wait briefly for a worker's consumers."""
        backoff = RetryDelay(first=0.5, ceiling=5.0)
        while True:
            pause = 0.0
            try:
                await require_checked(self._backend)
                async with self._backend.checkpoints() as self._broker:
                    if after_joining:
                        await self._wait_for_consumers()
                    previous = 0.0  # one slow check may be a startup or a failover
                    while True:
                        started = time.monotonic()
                        with low_priority(when=self._has_read_broker and not self._active_groups()):
                            has_succeeded = await self._check(self._broker)
                        duration = time.monotonic() - started if has_succeeded else 0.0
                        if has_succeeded:
                            backoff.reset()
                        else:
                            await asyncio.sleep(backoff.longer())
                        await self._wait_for_activity(min(duration, previous))
                        previous = duration
            except BrokerUnavailable as error:
                self._outages.add(KEEP_ON_BROKER, error)
            except Exception as error:
                self._failures.add(KEEP_ON_BROKER, error)
                pause = IDLE_WRITE_SECONDS
            finally:
                self._broker = None  # it is closed, so `finish` must not use it
                self._periodic_read_at = -inf

            await asyncio.sleep(pause + backoff.longer())

    async def _wait_for_consumers(self) -> None:
        """Let a restarted worker join its groups first. Its earlier checkpoints still reveal a loss afterwards."""
        if self._has_read_broker or not self._is_joining():
            return

        await self._load()
        if not all(self._expected.values()):
            return

        with anyio.move_on_after(JOINING_SECONDS):
            while self._is_joining():  # noqa: ASYNC110  # the health has no events
                await asyncio.sleep(POLL_SECONDS)

    def _is_joining(self) -> bool:
        """Return whether a consumer is not in its group yet, and none has handled a message."""
        all_waits = [health.waits for health in self._components.values()]
        return any(reason in waits for waits in all_waits for reason in JOINING) and not self._active_groups()

    async def _wait_for_activity(self, check_seconds: float) -> None:
        deadline = self._periodic_read_at + IDLE_READ_SECONDS
        await asyncio.sleep(aligned(max(BUSY_INTERVAL_SECONDS, min(PAUSE_FACTOR * check_seconds, MAX_PAUSE_SECONDS))))
        while not self._active_groups() and time.monotonic() < deadline:  # noqa: ASYNC110  # keeps the hot path free
            await asyncio.sleep(aligned(min(BUSY_INTERVAL_SECONDS, IDLE_POLL_SECONDS)))

    def _active_groups(self) -> list[GroupKey]:
        return [group for group, component in self._components.items() if component.active_at != self._activity[group]]

    async def _check(self, broker: Checkpoints, *, is_last: bool = False) -> bool:
        """Compare the stored checkpoints with the expected ones, and advance them. False if the database failed."""
        may_advance = await self._load()

        # One worker is enough to advance a busy group. For the others it stays active, until that worker stops writing.
        postponed = set() if is_last else self._written_by_others(since=self._checked_at)

        # The expected values must be older than the read, or a concurrent write would look like a loss
        expected = dict(self._expected)
        activity = {group: component.active_at for group, component in self._components.items()}
        started = time.monotonic()
        self._checked_at = started
        is_periodic = started >= self._periodic_read_at + IDLE_READ_SECONDS
        suspended = {group for group, health in self._components.items() if health.waits.effect >= Effect.UNSUBSCRIBE}
        active = set(self._active_groups()) - suspended  # a command has deleted their checkpoints
        representative = None if is_last else self._representative(broker, suspended)
        due = ({representative} if active and representative else active) - postponed
        if is_last:
            due |= self._represented - suspended
        groups = sorted(due | self._idle_groups_to_read(representative, suspended, started) if is_periodic else due)
        stored = dict(zip(groups, await broker.read(groups), strict=True)) if groups else {}
        self._has_read_broker = True

        lost = [group for group, value in stored.items() if value < expected[group]]
        for group, value in stored.items():
            if group in lost:
                self._report_broker_loss(group, value, expected[group])
            self._record_stored(group, value)
            if group in lost or self._must_advance(group, started):
                due.add(group)

        if due and not (may_advance and await self._advance(broker, sorted(due))):
            return False  # the same groups are due in the next round

        covered = due | active if representative in due else due
        self._activity |= {group: activity[group] for group in covered}
        self._represented = (self._represented | covered) - due
        if lost and representative:
            self._periodic_read_at = -inf  # the next check reads the checkpoints that were lost with these
        elif is_periodic:
            self._periodic_read_at = started
        self._failures.discard(KEEP_ON_BROKER)
        self._outages.discard(KEEP_ON_BROKER)
        return True

    def _representative(self, broker: Checkpoints, suspended: Collection[GroupKey]) -> GroupKey | None:
        """Return the group whose checkpoint advances for the messages of all, if the broker loses them together.

        The others advance as in an idle worker, and when it stops. Only one with an inbox shows a loss of the database.
        """
        if not getattr(broker, "_are_lost_together", False):
            return None

        candidates = [group for group in self._groups if group not in suspended]
        return min(candidates, key=lambda group: (group not in self._groups_with_inbox, group), default=None)

    def _idle_groups_to_read(
        self, representative: GroupKey | None, suspended: set[GroupKey], now: float
    ) -> set[GroupKey]:
        """Return the groups of the periodic read. A broker that loses checkpoints together loses the newest first."""
        unwatched = set(self._groups) - self._written_by_others(since=self._periodic_read_at) - suspended
        if representative is None or self._periodic_read_at == -inf:
            return unwatched

        newest = max(sorted(unwatched - {representative}), key=self._expected.__getitem__, default=None)
        return {group for group in unwatched if group in (representative, newest) or self._must_advance(group, now)}

    def _must_advance(self, group: GroupKey, now: float) -> bool:
        """Return whether a group needs a new checkpoint, even if it has handled no message."""
        return now >= self._written_at[group] + IDLE_WRITE_SECONDS or self._may_be_missing_in_database(group)

    def _written_by_others(self, since: float) -> set[GroupKey]:
        """Return the groups that another process has checked, or none if every checkpoint must be read."""
        if self._periodic_read_at == -inf:
            return set()
        return {group for group, seen_at in self._other_writes.items() if seen_at > since}

    def _record_stored(self, group: GroupKey, value: int) -> None:
        self._expected[group] = max(self._expected[group], value)
        if value % 2:
            self._reserved[group] = max(self._reserved[group], value)
        if self._state is None:
            self._lead = max(self._lead, value / 1000 - self._local_time())

    def _may_be_missing_in_database(self, group: GroupKey) -> bool:
        """Return whether the database was behind when it was read. A concurrent write may be the reason."""
        if self._state is None or group not in self._groups_with_inbox:
            return False
        return self._state.reserved.get(group, 0) < self._reserved[group]

    async def _advance(self, broker: Checkpoints, groups: Sequence[GroupKey]) -> bool:
        """Write the next checkpoint of the groups. Return False if the database did not reserve one."""
        highest = max(max(self._expected[group], self._reserved[group]) for group in groups)
        database = None if self._lacks_database else self._database
        value = None
        started = time.monotonic()

        if database is not None:
            try:
                await self._disregard_other_databases(database, groups)
                reserved = {group: self._reserved[group] for group in groups}
                value = await database.reserve(groups, highest, partial(self._compare_database, reserved), reserved)
            except Exception as error:
                if not self._database_failed(database, error):
                    return False
            else:
                self._has_reserved = True
                self._reserved.update({group: max(self._reserved[group], value) for group in groups})

        if value is None:
            database = None
            value = max(highest + 1, int(self._local_time() * 1000))
            value += value % 2

        # The write would hide a restore that happened during the reservation
        if database is not None and time.monotonic() - started >= getattr(broker, "_min_restore_seconds", 0.0):
            await self._compare_broker(broker, groups)

        await broker.write(groups, value)
        for group in groups:
            self._record_stored(group, value)
            self._written_at[group] = time.monotonic()
            self._other_writes.pop(group, None)

        if database is not None:
            try:
                await database.confirm(groups, value)
                if self._must_record_broker_loss:
                    await database.record_broker_loss()
                    self._must_record_broker_loss = False
            except Exception as error:  # an older value detects less, but raises no false alarm
                self._database_failed(database, error)
            else:
                self._failures.discard(KEEP_IN_DATABASE)

        return True

    async def _disregard_other_databases(self, database: DatabaseCheckpoints, groups: Sequence[GroupKey]) -> None:
        """Do not expect the checkpoints that workers with another database have reserved."""
        behind = [group for group in groups if self._may_be_missing_in_database(group)]
        if not behind or not self._reporter.explanations:
            return

        state = await database.read(behind)  # usually, another worker has just advanced the checkpoint
        for group in behind:
            if state.reserved.get(group, 0) < self._reserved[group] and await self._reporter.is_shared(group):
                self._reserved[group] = 0

    async def _compare_broker(self, broker: Checkpoints, groups: Sequence[GroupKey]) -> None:
        expected = dict(self._expected)
        for group, value in zip(groups, await broker.read(groups), strict=True):
            if value < expected[group]:
                self._report_broker_loss(group, value, expected[group])

    async def _load(self) -> bool:
        """Read the checkpoints that all workers have left in the database.

        Returns:
            Whether the checkpoints may advance. After a failed read, that could overwrite the evidence of a loss.
        """
        if self._database is None:
            return True

        try:
            state = await self._database.read(self._groups)
        except Exception as error:
            self._lacks_database = self._database_failed(self._database, error)
            return self._lacks_database

        self._lacks_database = False
        self._state = state
        self._lead = max(self._lead, state.lead)
        for group, value in state.confirmed.items():
            if self._has_reserved and value > self._expected[group]:
                self._record_stored(group, value)
                self._written_at[group] = time.monotonic()
                self._other_writes[group] = time.monotonic()
            self._expected[group] = max(self._expected[group], value)
        return True

    def _compare_database(self, reserved: Mapping[GroupKey, int], state: DatabaseState) -> DatabaseLoss | None:
        """Report a database that lacks a checkpoint that was reserved before its state was read. Return the loss."""
        self._lead = max(self._lead, state.lead)
        losses = self._find_database_losses(reserved, state)
        for loss in losses:
            self._reporter.report(loss)
        return min(losses, key=lambda loss: loss.age_seconds, default=None)

    def _find_database_losses(self, reserved: Mapping[GroupKey, int], state: DatabaseState) -> list[DatabaseLoss]:
        groups = [group for group in reserved if group in self._groups_with_inbox]
        return [loss for group in groups if (loss := find_database_loss(group, reserved[group], state, self._lead))]

    def _local_time(self) -> float:
        """Return Unix time, without any step forward that the clock has made since the start."""
        return min(time.time(), self._clock_offset + time.monotonic())

    def _report_broker_loss(self, group: GroupKey, stored: int, expected: int) -> None:
        if self._reported.get(group) == expected:
            return

        self._reported[group] = expected
        self._must_record_broker_loss = True
        since = stored / 1000 - self._lead if stored else None
        report_data_loss(logger, subject_of(group), describe_gap(stored, expected), since=since)

    def _database_failed(self, database: DatabaseCheckpoints, error: Exception) -> bool:
        """Log a failure, and return whether this worker has to keep checkpoints without the database."""
        self._failures.add(KEEP_IN_DATABASE, error)

        # While a dump is being restored, a database that has worked before may lack its tables too
        return not self._has_reserved and database.is_permanent(error)
