"""Consumes one partition: acquires its lease, fetches entries, and releases it in a rebalance.

No new entry is fetched until the previous owner's pending entries are recovered. When `StreamPartition.write` returns,
the server has stored every settlement.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from redis.exceptions import ResponseError

from reliamq.parts._revocation import is_drained, is_revoked, revoke
from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import Presence
from reliamq.parts.shares import foreign_message
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.read_ahead import buffer_account
from reliamq.runtime.tasks import keep_until_it_ends
from reliamq.runtime.ticks import seconds_until_turn
from reliamq.spi import BrokerUnavailable, Foreign, Message, RejectionReason
from reliamq_redis.consuming.lease import NEW_ENTRIES, Fetched, PartitionLease, PartitionLost
from reliamq_redis.consuming.watcher import StreamWatcher, Wakeup
from reliamq_redis.consuming.window import Grant, StreamWindow, order_of
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS, explain_error, may_have_moved, rejection_reason
from reliamq_redis.wire.external import decode_external
from reliamq_redis.wire.records import (
    DATA,
    KEY,
    Fields,
    attempts_in,
    decode_fast,
    internal_fields,
    message_of,
    preview_fields,
)

__all__ = ["REQUEST_FAILED", "PartitionState", "StreamPartition"]

logger = logging.getLogger("reliamq.redis")

RETRY_SECONDS = 0.1
"""The delay before acquiring a partition that another consumer still owns, or repeating a failed fetch."""
MAX_POLL_SECONDS = 5.0
"""The longest interval between checks for due postponed retries. A retry stored in between is due later than that."""
FRESH_LEASE_SECONDS = 0.1
"""A lease that was renewed this recently needs no request only to renew it."""
SLOW_REPLY_SECONDS = 1.0
MAX_FAILED_READS = 4
"""After this many consecutive error replies to blocking reads, the partition's stream is checked on its own."""
MAX_NEW_BATCH = 250
INITIAL_BATCH = 16
MAX_PENDING_BATCH = 25
"""Pending entries are fetched in smaller batches than new ones, because a timeout may have left them pending."""
FAST_REPLY_FRACTION = 0.25
"""A reply within this fraction of the request timeout doubles the batch size."""
MAX_FIELDS = 6_900
"""The most names plus values that an entry may have to be written again. Lua's `unpack` is limited to 8,000."""
REQUEST_FAILED = "%s: a request to the broker failed; retrying: %s"


@dataclass(slots=True)
class PartitionState:
    """What a consumer remembers about a partition, even while another consumer owns it.

    Attributes:
        position: The group's last delivered id, as far as this consumer knows.
        batch_size: The maximum number of entries per fetch.
    """

    position: str = "0-0"
    batch_size: int = INITIAL_BATCH


class StreamPartition:
    """Consumes one partition for as long as it is assigned to this consumer.

    Args:
        lease: The lease on the partition, not yet acquired.
        watcher: Waits for new entries.
        settings: The backend's settings.
        presence: The consumer's group membership, which is notified of new messages.
        state: What the consumer remembers from earlier assignments of this partition.
        external: How to decode entries if the stream is external.
        retry_log: Logs requests that fail and are retried. All partitions of a consumer use the same one.

    Attributes:
        has_consumed: Whether the partition was acquired.
        retiring: Whether the partition is being released. No more messages are delivered or started then.
        settled: Set whenever a delivery is settled.
    """

    def __init__(
        self,
        lease: PartitionLease,
        watcher: StreamWatcher,
        settings: RedisSettings,
        presence: Presence,
        state: PartitionState,
        external: Foreign | None,
        *,
        retry_log: OutageLog,
    ) -> None:
        self.number = lease.keys.partition_number
        self.has_consumed = False
        self.retiring = False
        self.settled = asyncio.Event()

        self._topic = lease.keys.topic
        self._group = lease.keys.group
        self._lease = lease
        self._watcher = watcher
        self._settings = settings
        self._presence = presence
        self._state = state
        self._external = external
        self._retry_log = retry_log

        self._write_lock = asyncio.Lock()
        self._ended = asyncio.Event()  # the partition is being released, or was lost
        self._window: StreamWindow | None = None
        self._wakeup: Wakeup | None = None  # of the latest wait for an entry
        self._expects_entries = True
        self._failed_reads = 0
        self._recover_after: str | None = "0-0"  # pending entries after this id are not in the window yet

    def __str__(self) -> str:
        return f"partition {self.number}"

    # --- lifecycle -------------------------------------------------------------------------------------------------

    async def hold(self) -> None:
        """Acquire the partition, consume it until it is revoked, and release it.

        Raises `PartitionLost` and the errors of `Servers.call`.
        """
        grant = await self._acquire()
        if grant is None:
            return

        self._check_position(grant.position, is_new=grant.is_new)
        window = StreamWindow(self._group, grant, buffer_account(), prefetch=self._settings.prefetch)
        try:
            # The first write must store all crash counts. The remaining pending entries can wait for room.
            while self._recover_after is not None and (window.has_room or window.lacks_attempted_entries):
                await self._recover(window, self._recover_after)

            self._window = window  # messages can be delivered from here on
            self.has_consumed = True
            self._presence.had_share = True
            self._presence.changed.set()

            await self._consume(window)
            await self._release(window)
        finally:  # without a release, the next owner assumes that this consumer crashed with its unsettled messages
            self._window = None
            window.account.close()
            self._presence.changed.set()

    @property
    def window(self) -> StreamWindow | None:
        """The partition's messages in memory, or None if another consumer may own the partition."""
        if self._window is not None and not self._lease.is_held():
            self._lose()
        return self._window

    async def _acquire(self) -> Grant | None:
        """Poll until the lease is granted. Return None if the partition is revoked first."""
        while not self.retiring:
            if grant := await self._lease.acquire():
                return grant
            await wait_for_event(self._ended, RETRY_SECONDS)
        return None

    def _check_position(self, position: str, *, is_new: bool = False) -> None:
        """Remember the group's position, and report data loss if it moved backwards.

        Args:
            position: The group's last delivered id.
            is_new: Whether the group was missing and had to be created again.
        """
        if is_new:
            self._report_loss("the group was missing on the stream and starts again at its first entry", None)
        elif order_of(position) < order_of(self._state.position):
            # An entry id starts with the server's time in milliseconds, and lost entries are newer than this one
            since = order_of(position)[0] / 1000 or None
            self._report_loss(f"the group's position fell back from {self._state.position} to {position}", since)
        self._state.position = position

    def _report_loss(self, evidence: str, since: float | None) -> None:
        if self._external is None:
            report_data_loss(logger, self._lease.label, evidence, since=since)
        else:
            logger.error("%s: %s; ask the stream's owner which entries were lost", self._lease.label, evidence)

    def retire(self) -> None:
        """Revoke the partition, and release it as soon as it has drained or the worker has stopped."""
        if self._window is not None and not self._presence.stopping:
            revoke(self._window)
            if not is_drained(self._window):  # `write` checks again
                return

        if not self.retiring:
            self.retiring = True
            self._end()

    def _lose(self) -> None:
        self._window = None
        self._end()

    def _end(self) -> None:
        self._ended.set()
        self.settled.set()
        self._stop_waiting()

    def _stop_waiting(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(False)

    # --- fetch loop ------------------------------------------------------------------------------------------------

    async def _consume(self, window: StreamWindow) -> None:
        """Fetch entries and renew the lease until the partition is to be released.

        Transient errors are retried for as long as the lease is valid.
        """
        while not self._ended.is_set():
            try:
                await self._fetch_or_wait(window)
            except (*CLIENT_ERRORS, BrokerUnavailable) as error:
                busy = rejection_reason(error) is RejectionReason.UNAVAILABLE
                transient = busy or isinstance(error, BrokerUnavailable) or may_have_moved(error)
                if not transient or not self._lease.is_held():
                    raise
                self._retry_log.warning(REQUEST_FAILED, self._lease.label, explain_error(self._settings, error))
                await asyncio.sleep(RETRY_SECONDS)

        if self._window is None:
            raise PartitionLost(f"{self._lease.label} may be owned by another consumer: its lease expired")

    async def _fetch_or_wait(self, window: StreamWindow) -> None:
        next_retry_ms = -1
        has_more = False
        has_room = window.has_room
        if has_room and self._recover_after is not None:
            await self._recover(window, self._recover_after)
            self._presence.changed.set()
            has_more = True
        elif has_room:
            poll = not self._expects_entries  # this renews the lease, and finds due retries and data loss
            self._expects_entries = True

            if poll:
                fetched = await self._lease.fetch(NEW_ENTRIES, 1, 1, poll=True)
            else:
                fetched = await self._fetch(window, NEW_ENTRIES, min(window.capacity, self._state.batch_size))

            position, entries, next_retry_ms, has_more = fetched
            if order_of(position) > order_of(self._state.position):  # the previous reply was lost
                entries = await self._fetch_lost(window)
            self._advance(position, entries)

            if entries:
                self._add_new_entries(window, entries)
                self._presence.changed.set()

        # Entries for other groups must not pile up unacknowledged. And the server would answer acknowledgements late
        # if they arrived with the next fetch, whereas after them it can fetch while the handlers run.
        await self.write(renew=not has_room and self._lease.age > FRESH_LEASE_SECONDS)
        if not has_more:
            await self._wait_for_work(window, next_retry_ms)

    def _advance(self, position: str, entries: Sequence[tuple[bytes, Fields]]) -> None:
        """Move the remembered position past a fetch, given the group's last delivered id before that fetch.

        Raises:
            PartitionLost: The group has moved backwards, as it can in a failover.
        """
        expected = self._state.position
        if order_of(position) < order_of(expected):
            self._check_position(position)
            raise PartitionLost(f"{self._lease.label} is at {position}, but this consumer had read up to {expected}")

        self._state.position = entries[-1][0].decode() if entries else position  # XGROUP SETID may have moved it

    async def _wait_for_work(self, window: StreamWindow, next_retry_ms: int) -> None:
        """Wait for a new entry, capacity in the window, or the next postponed retry (-1 if there is none)."""
        if self._ended.is_set():
            return

        seconds = seconds_until_turn(self._lease.keys.stream, min(self._lease.seconds / 3, MAX_POLL_SECONDS))
        if self._lease.age > SLOW_REPLY_SECONDS:  # the next request may be slow too, and must not outlast the lease
            seconds = min(seconds, max(RETRY_SECONDS, self._lease.seconds / 3 - self._lease.age))
        if next_retry_ms >= 0:
            seconds = min(seconds, max(0.005, next_retry_ms / 1000))

        if window.has_room:
            if self._recover_after is None:
                self._expects_entries = await self._wait_for_entry(seconds)
        else:
            self.settled.clear()
            window.on_room = self.settled.set if window.capacity else None  # a delivery frees only bytes
            await wait_for_event(self.settled, seconds)
            window.on_room = None
            await self.write()  # before the next fetch, as in `_fetch_or_wait`

    async def _wait_for_entry(self, seconds: float) -> bool:
        """Wait up to `seconds` for an entry that the group has not read, and return whether there is one."""
        loop = asyncio.get_running_loop()
        self._wakeup = loop.create_future()
        timer = loop.call_later(seconds, self._stop_waiting)

        try:
            has_entry = await self._watcher.wait(self._lease.keys.stream, self._state.position, self._wakeup)
        except ResponseError as error:
            self._failed_reads += 1
            # One broken stream fails the whole read. The next fetch usually shows whether it is this one.
            if self._failed_reads >= MAX_FAILED_READS:
                await self._watcher.check(self._lease.keys.stream)
                await wait_for_event(self._ended, RETRY_SECONDS)  # poll for as long as the shared reads fail
            logger.debug("%s: a blocking read failed: %s", self._lease.label, explain_error(self._settings, error))
            return False
        finally:
            timer.cancel()

        self._failed_reads = 0
        return has_entry

    # --- entries ---------------------------------------------------------------------------------------------------

    async def _fetch(self, window: StreamWindow, start: str, count: int) -> Fetched:
        """Fetch what fits into the window but at least one entry, and adapt the batch size to how long it took."""
        size = max(1, window.free_bytes)
        sent_at = time.monotonic()
        try:
            with window.account.reserving(size), self._renewing():
                reply = await self._lease.fetch(start, count, size)
        except TimeoutError:  # the reply may be too large
            self._state.batch_size = max(1, count // 2)
            raise

        if time.monotonic() - sent_at < FAST_REPLY_FRACTION * self._settings.request_timeout_seconds:
            self._state.batch_size = min(MAX_NEW_BATCH, 2 * self._state.batch_size)
        return reply

    @contextmanager
    def _renewing(self) -> Iterator[None]:
        """Keep the lease while a fetch waits behind the large replies of other partitions."""
        renewal: asyncio.TimerHandle | asyncio.Task[None]

        def start() -> None:
            nonlocal renewal
            renewal = asyncio.create_task(self._keep_renewing(), name=self._lease.label)
            keep_until_it_ends(renewal)

        delay = max(FRESH_LEASE_SECONDS, self._lease.seconds / 3 - self._lease.age)
        renewal = asyncio.get_running_loop().call_later(delay, start)
        try:
            yield
        finally:
            renewal.cancel()

    async def _keep_renewing(self) -> None:
        while self._lease.is_held():
            try:
                await self._lease.renew()
            except PartitionLost:
                self._lose()
            except (*CLIENT_ERRORS, BrokerUnavailable) as error:
                self._retry_log.warning(REQUEST_FAILED, self._lease.label, explain_error(self._settings, error))
            await asyncio.sleep(max(RETRY_SECONDS, self._lease.seconds / 3 - self._lease.age))

    async def _fetch_pending(self, window: StreamWindow, start: str) -> Fetched:
        """Return the next batch of the group's pending entries after the id `start`."""
        while True:
            count = min(MAX_PENDING_BATCH, self._state.batch_size)
            try:
                return await self._fetch(window, start, count)
            except TimeoutError:  # the next batch is smaller
                if count == 1 or not self._lease.is_held():
                    raise

    async def _fetch_lost(self, window: StreamWindow) -> list[tuple[bytes, Fields]]:
        """Return the entries that the server has delivered after the remembered position."""
        lost: list[tuple[bytes, Fields]] = []
        while True:
            fetched = await self._fetch_pending(window, lost[-1][0].decode() if lost else self._state.position)
            lost += fetched.entries
            if not fetched.has_more:
                return lost

    async def _recover(self, window: StreamWindow, start: str) -> None:
        """Add the next batch of the entries that earlier owners have left pending."""
        fetched = await self._fetch_pending(window, start)
        for entry_id, fields in fetched.entries:
            self._add_entry(window, entry_id.decode(), fields, was_pending=True)

        if fetched.has_more:
            self._recover_after = fetched.entries[-1][0].decode()
        else:
            self._recover_after = None
            window.finish_recovery()

    def _add_new_entries(self, window: StreamWindow, entries: list[tuple[bytes, Fields]]) -> None:
        """Move entries that were never delivered before from the list into the window."""
        entries.reverse()
        while entries:  # freeing each entry right away makes the garbage collector run less often
            entry_id, fields = entries.pop()
            message = decode_fast(self._topic, fields) if fields and self._external is None else None
            if message is None:
                self._add_entry(window, entry_id.decode(), fields, was_pending=False)
            else:
                window.add_new(message, entry_id.decode())

    def _add_entry(self, window: StreamWindow, entry_id: str, fields: Fields | None, *, was_pending: bool) -> None:
        if fields is None:
            logger.error("%s: entry %s was deleted before it was handled: it is lost", self._lease.label, entry_id)
            window.skip(entry_id)
            return

        internal = internal_fields(fields) if fields[-2].startswith(b"reliamq-") else {}  # they are written last
        message, rewritable = self._decode(entry_id, fields)
        is_other_retry = "for" in internal and not window.owns_retry(entry_id, internal["for"])
        if is_other_retry or message.only_group not in (None, self._group):
            window.skip(entry_id)
            return

        rewritable = rewritable and len(fields) < MAX_FIELDS
        window.add_fetched(
            message,
            entry_id,
            attempts_in(internal),
            rewritable=rewritable,
            was_pending=was_pending,
            now=time.monotonic(),
        )

    def _decode(self, entry_id: str, fields: Fields) -> tuple[Message, bool]:
        """Return the message in an entry, and whether a retry may append it to the stream again."""
        if self._external is not None:
            return decode_external(self._topic, self._external, entry_id, fields), False

        try:
            return message_of(self._topic, fields), True
        except KeyError, ValueError:  # an invalid entry is still delivered (C11)
            by_name = dict(zip(fields[::2], fields[1::2], strict=False))
            position = f"{self.number}/{entry_id}"
            raw = foreign_message(self._topic, position, "redis", by_name.get(DATA, b""), preview_fields(fields))
            return replace(raw, key=by_name.get(KEY)), False

    # --- writing ---------------------------------------------------------------------------------------------------

    async def write(self, *, renew: bool = False, release: bool = False) -> None:
        """Store the window's changes. Raises `PartitionLost` and the errors of `Servers.call`.

        Args:
            renew: Send the request even if there are no changes, to renew the lease.
            release: Release the lease.
        """
        async with self._write_lock:
            window = self.window
            if window is None:
                raise PartitionLost(f"{self._lease.label} is no longer owned by this consumer")

            if is_revoked(window):
                self.retire()

            changes = window.changes()
            if not changes and not renew:
                return

            try:
                await self._lease.write(changes, release=release)
            except PartitionLost:
                self._lose()
                raise
            except BaseException:  # the write is in doubt, but it is idempotent
                window.requeue_changes(changes)
                raise

    async def _release(self, window: StreamWindow) -> None:
        """Store the last changes, and release the lease."""
        window.release_all()  # their handlers have not started, and may_start prevents it from now on
        await self.write(renew=True, release=True)
