"""One consumer's membership in a consumer group: joining, rebalancing, fetching and leaving.

Each assigned partition has a window, which decides which records may be delivered. Nothing is delivered from a
partition that belongs to another consumer. Progress is committed before a partition is released. Leases and settlements
are handled by the subscription.

A rebalance is normally cooperative, and stops only the partitions that move. An eager one stops all partitions, and
keeps the window of each that comes back without another owner in between.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from aiokafka import TopicPartition
from aiokafka.errors import IllegalStateError, KafkaError

from reliamq.parts._revocation import (
    LONG_JOB_SECONDS,
    cancel_revocation,
    has_long_job,
    is_drained,
    is_paused,
    is_revoked,
    revoke,
)
from reliamq.parts.closing import close_in_time
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import HANDOVER_SECONDS, IDLE_SECONDS, Presence
from reliamq.parts.window import Entry
from reliamq.runtime.read_ahead import buffer_account
from reliamq.runtime.tasks import run_shielded
from reliamq.runtime.ticks import aligned
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_kafka.catalog.deletions import read_deletions
from reliamq_kafka.catalog.groups import DeletedGroup
from reliamq_kafka.consuming.assignor import Workload, sticky_assignor
from reliamq_kafka.consuming.commits import MembershipLost, OffsetCommitter
from reliamq_kafka.consuming.cooperation import Claim
from reliamq_kafka.consuming.heartbeats import HeartbeatPacer, HeartbeatTurns
from reliamq_kafka.consuming.listener import Listener
from reliamq_kafka.consuming.quiet import QuietFetches
from reliamq_kafka.consuming.read_ahead import ReadAhead
from reliamq_kafka.consuming.starts import StartFinder
from reliamq_kafka.consuming.window import Fetched, PartitionWindow, entry_of, now
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, group_id
from reliamq_kafka.wire.group_consumers import (
    call_with_timeout,
    check_rebalance_time,
    create_group_consumer,
    fetch,
    join_group,
    leave,
    pause_and_resume,
)
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.private.coordinator import (
    coordinator_connection,
    generation_of,
    member_id_of,
    observe_heartbeats,
    poll_during_rebalances,
    request_rejoin,
    suspend_polls,
)
from reliamq_kafka.wire.private.fetching import fetch_after_polls, known_positions
from reliamq_kafka.wire.progress import PartitionProgress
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


class Membership(Presence):
    """Keeps a consumer in its group while its worker asks for messages, and fetches them.

    Attributes:
        windows: The window of each assigned partition, by number.
        rebalancing: True from the start of an eager rebalance until the new assignment is opened. No message may be
            delivered or started meanwhile.
        assignments: How many assignments the consumer has received.
        settled: Set whenever a delivery ends.
        predecessor: A deleted group that had the same name.
        read_ahead: Limits the fetches. None while the consumer is not in its group.
    """

    _is_own_topic = True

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
        self._turns = HeartbeatTurns(settings, lambda: 1) if workload is None else workload.heartbeats
        self.windows: dict[int, PartitionWindow] = {}
        self._detector = TruncationDetector(admin, topic)
        self._starts = StartFinder(admin, settings, topic, self._group, self._detector)
        self.commits = OffsetCommitter(
            admin, settings, topic, self._group, self.windows, anchor=self._detector.anchor, reopen=self._reopen
        )
        self.rebalancing = False
        self.assignments = 0
        self.settled = asyncio.Event()
        self.predecessor: DeletedGroup | None = None
        self.read_ahead: ReadAhead | None = None
        self._should_poll = asyncio.Event()
        self._listener = Listener(self)
        self._heartbeat_at = -math.inf
        self._unopened: list[int] | None = None  # assigned partitions that have no window yet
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
        is_joining = self.rebalancing or self._listener.joining_since is not None  # no heartbeats are sent then
        return not is_joining and silent_seconds > UNREADY_SESSIONS * self._settings.session_timeout_seconds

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

        listener = Listener(self)
        consumer = self._new_consumer(listener)
        listener.consumer = consumer
        self._listener = listener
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
            pacer = HeartbeatPacer(self._settings, self._turns, self._record_heartbeat)
            observe_heartbeats(consumer, pacer.after_heartbeat)
            fetch_after_polls(consumer)
            await self._fetch_until_idle(consumer, self.read_ahead)
        finally:
            self.read_ahead = None
            account.close()
            # Leave even when cancelled, so that the partitions are reassigned immediately (C8).
            await run_shielded(self._leave(consumer, listener))

    async def _check_for_deletion(self) -> None:
        # An idle consumer is not in its group, so it cannot prevent a deletion. It would then repeat the whole log.
        deleted = (await read_deletions(self._admin, self._settings)).get((self._topic, self._name))
        if deleted is not None and not deleted.is_declared_again:
            raise ConfigurationError(
                f"group '{self._name}' of topic '{self._topic}' was deleted; stop this worker, or restart it to "
                "declare the group again"
            )
        self.predecessor = deleted

    def _new_consumer(self, listener: Listener) -> Consumer:
        assignor = sticky_assignor(self._workload, self._topic, self._name, listener.claim, listener.on_terms)
        name = self._settings.member_name
        consumer = create_group_consumer(
            self._admin, self._settings, self._group, assignor, is_own_topic=self._is_own_topic, group_instance_id=name
        )
        poll_during_rebalances(consumer)
        return consumer

    def _read(self, part: TopicPartition, record: Record) -> Entry[Fetched]:
        """Convert a record to a window entry."""
        return entry_of(self._topic, record)

    async def _fetch_until_idle(self, consumer: Consumer, read_ahead: ReadAhead) -> None:
        fast_until = -math.inf
        while not self.is_idle():
            self._should_poll.clear()
            self._check_rebalance(self._listener)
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

            is_steady = all(should_fetch.values()) and self._unopened is None and not self._listener.revoked
            if await self._poll(consumer, read_ahead):
                read_ahead.update(is_starved=False)
            elif wait == WAIT_SECONDS and is_steady and self._busy and not self._is_draining:
                # The worker has a request open, so the consumer cannot become idle sooner, except through `abandon`.
                await wait_for_event(self._should_poll, aligned(IDLE_SECONDS))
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
        self._starts.report_truncation(number, self.windows[number].position, offset)
        self._detector.follow(number, None)
        # The old window would skip the new records up to its old position.
        window = self._new_window(number, PartitionProgress(offset, offset, offset))
        self.windows[number] = window
        return window

    async def _leave(self, consumer: Consumer, listener: Listener) -> None:
        self.rebalancing = True
        listener.leaving = True
        if listener.joining_since is not None:  # no commit is possible before the rebalance ends
            await wait_for_event(listener.has_joined, self._settings.request_timeout_seconds)

        if listener.joining_since is None:
            await self._commit_all()
        else:
            self._warn_of_redelivery(self.windows.values(), "the group is rebalancing")
        self._unopened = None
        self._drop(list(self.windows))
        self.commits.consumer = None
        self.commits.allowed.set()
        listener.has_left = True
        await close_in_time(leave(consumer), f"the consumer in group {self._group}")

    # --- rebalancing -----------------------------------------------------------------------------------------------

    def _check_rebalance(self, listener: Listener) -> None:
        """Start a rebalance to release partitions. Raise `BrokerUnavailable` if one does not end."""
        if listener.joining_since is not None:
            check_rebalance_time(self._settings, self._group, listener.joining_since)
            return

        can_hand_over = self._can_hand_over(listener)
        has_drained = not self.rebalancing and any(map(self._is_drained, listener.revoked))
        if can_hand_over and not self._unopened and not self.handed() and all(map(is_drained, self.windows.values())):
            self.stopping = True  # leaving releases the partitions too, and saves the group a rebalance
            self._should_poll.set()
        elif has_drained or (can_hand_over and not listener.is_draining):
            request_rejoin(listener.consumer)

    def _can_hand_over(self, listener: Listener) -> bool:
        """Return whether this consumer is stopping, and others can take its partitions in a cooperative rebalance."""
        return self._is_draining and self.joined and listener.is_cooperative and listener.has_peers

    async def _start_draining(self) -> None:
        """Serve each partition until its next owner is ready. After leaving, it would wait for a heartbeat of each."""
        if self._settings.member_name is not None:  # the successor of a static member would get no partitions
            return

        await super()._start_draining()
        self._should_poll.set()

        with suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_SECONDS):
                while self._can_hand_over(self._listener) and not self._has_handed_over():  # noqa: ASYNC110  # jobs age
                    await asyncio.sleep(POLL_SECONDS)

    def _has_handed_over(self) -> bool:
        """Return whether all partitions have moved, except those with a long job and those that no consumer takes."""
        listener = self._listener
        if not listener.is_draining or listener.joining_since is not None or listener.has_delayed_moves:
            return False
        return all(number in self.windows and has_long_job(self.windows[number]) for number in listener.revoked)

    def _is_drained(self, number: int) -> bool:
        return number not in self.windows or is_drained(self.windows[number])

    async def release_drained(self, listener: Listener) -> None:
        """Prepare a cooperative rebalance: commit and drop the revoked partitions, unless a handler still runs (C3)."""
        self._turns.alert()
        deadline = time.monotonic() + LONG_JOB_SECONDS
        while time.monotonic() < deadline and any(map(_is_about_to_drain, self.windows.values())):
            self.settled.clear()
            await wait_for_event(self.settled, deadline - time.monotonic())

        if drained := [window for window in self.windows.values() if is_drained(window)]:
            for window in drained:
                window.release_all()
                window.retiring = True
            await self._commit_last(drained)

            numbers = [window.number for window in drained]
            self._drop(numbers)
            pause_and_resume(listener.consumer, self._topic, dict.fromkeys(numbers, False))
        await self.commits.suspend()

    def claim(self, listener: Listener) -> Claim:
        """Return the partitions that this consumer goes on serving while it joins."""
        generation = generation_of(listener.consumer)
        if not listener.is_continuous:
            self._interrupt(listener)
            return Claim(generation=generation)

        windows = sorted(self.windows.values(), key=lambda window: (is_revoked(window), not has_long_job(window)))
        listener.is_draining = self._is_draining
        numbers = *(window.number for window in windows), *(self._unopened or ())
        return Claim(generation=generation, partitions=numbers, is_draining=listener.is_draining)

    def _interrupt(self, listener: Listener) -> None:
        """Stop serving all partitions. Their windows are kept until the new assignment shows which of them stay."""
        listener.member_id = None
        suspend_polls(listener.consumer)
        self.rebalancing = True
        self._unopened = None
        self.changed.set()

    async def release_all(self, listener: Listener) -> None:
        """Prepare an eager rebalance: wait for running handlers, with a timeout, and commit (C3)."""
        self._turns.alert()
        self._interrupt(listener)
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
        try:
            if self.windows:
                await self._commit_last(list(self.windows.values()))
        finally:
            self.commits.clean = False

    async def _commit_last(self, windows: Collection[PartitionWindow]) -> None:
        """Commit before these partitions are released. If that fails, drop them."""
        try:
            await self.commits.commit()
        except (MembershipLost, BrokerUnavailable) as error:
            self._warn_of_redelivery(windows, repr(error))
            self._drop([window.number for window in windows])

    def _warn_of_redelivery(self, windows: Iterable[PartitionWindow], cause: str) -> None:
        if any(window.written < window.version for window in windows):
            text = "group %s: the final offset commit failed; some messages may be redelivered: %s"
            logger.warning(text, self._group, cause)

    def on_assigned(self, listener: Listener, assigned: set[int]) -> None:
        """Record the new assignment."""
        self.assignments += 1
        self._turns.alert()
        if listener.terms is None or (self.windows and not listener.is_continuous):
            listener.member_id = None
            self.rebalancing = True
            self._unopened = list(assigned)
        else:
            self._keep_serving(listener, assigned)

        # The fetch task opens the windows later, because heartbeats are blocked while this callback runs.
        self._restore_at = 0.0
        self._should_poll.set()
        self._record_heartbeat(time.monotonic())

    def on_revoked(self, revoked: Collection[int]) -> None:
        """Start draining these partitions, and serve all others."""
        for number, window in self.windows.items():
            if number in revoked:
                revoke(window)
            else:
                cancel_revocation(window)
        self._should_poll.set()

    def _keep_serving(self, listener: Listener, assigned: set[int]) -> None:
        self._drop(self.windows.keys() - assigned)
        self._detector.forget_others(assigned)
        for number in assigned:  # without a position, aiokafka would read each committed offset, one after another
            position = self.windows[number].position if number in self.windows else 0
            listener.consumer.seek(TopicPartition(self._topic, number), position)

        self.on_revoked(listener.revoked)
        unopened = assigned - self.windows.keys() - listener.revoked
        if self._unopened and unopened.issuperset(self._unopened):  # a running `_restore` stays valid
            self._unopened += unopened.difference(self._unopened)
        else:
            self._unopened = list(unopened) or None

        listener.member_id = member_id_of(listener.consumer)
        self.rebalancing = listener.leaving
        self.commits.resume(generation_of(listener.consumer))

    async def _restore(self, consumer: Consumer, unopened: Collection[int]) -> None:
        """Give each partition a window: its old one if it has had no other owner meanwhile, otherwise a new one."""
        self._restore_at = time.monotonic() + METADATA_RETRY_SECONDS
        generation = generation_of(consumer)
        connection = coordinator_connection(consumer)
        numbers = list(unopened)  # an assignment may add more meanwhile
        commits = await self._admin.commits(self._group, self._topic, numbers, stable=True) if numbers else {}
        # The stored commit is still this consumer's own, so these windows are up to date.
        retained = {number for number in numbers if self.commits.wrote(number, commits.get(number))}
        starts = await self._starts.find(consumer, set(numbers) - retained, commits)
        if self._unopened is not unopened or (self.rebalancing and generation != generation_of(consumer)):  # outdated
            return

        windows = {number: self._new_window(number, start.progress) for number, start in starts.items()}
        if self.rebalancing:  # this is the assignment after an eager rebalance
            self._drop([number for number in self.windows if number not in retained])
            # If such a partition came back much later, its old anchor would report a loss that is long repaired.
            self._detector.forget_others(unopened)
            windows |= self.windows

        for number, window in windows.items():
            with suppress(IllegalStateError):  # the partition is being reassigned
                consumer.seek(TopicPartition(self._topic, number), window.position)
                self.windows[number] = window
                if start := starts.get(number):
                    self._detector.follow(number, start.anchor, start.check)
                    self.commits.expect(number, start.commit, connection)

        # Partitions without a leader are retried later.
        self._unopened = [number for number in unopened if number not in self.windows] or None
        if self.rebalancing:
            self._end_eager_rebalance(generation)

        # Commit on partitions that have no offset yet, such as added ones, so that an audit finds the group there.
        if len(commits) < len(numbers):
            # Wait first: the coordinator may not know the new partitions yet, and would refuse the commit.
            asyncio.get_running_loop().call_later(METADATA_RETRY_SECONDS, self.commits.request)
        self.changed.set()

    def _end_eager_rebalance(self, generation: int) -> None:
        for window in self.windows.values():
            cancel_revocation(window)
        self._listener.member_id = member_id_of(self._listener.consumer)
        self.rebalancing = False
        self.commits.resume(generation)

    def _new_window(self, number: int, progress: PartitionProgress) -> PartitionWindow:
        return PartitionWindow(self._name, progress, now(), number, self.settled)

    def _drop(self, partitions: Collection[int]) -> None:
        for number in partitions:
            self.windows.pop(number, None)
        self.commits.forget(partitions)
        self.changed.set()


def _is_about_to_drain(window: PartitionWindow) -> bool:
    return is_paused(window) and not is_drained(window)
