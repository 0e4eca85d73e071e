"""One share in the hands of a member, which takes it, fetches its messages, and hands it over to the next member.

No message is delivered before this member knows what the previous member left unfinished.  When
`StreamShare.write` returns, the server knows of each settlement.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import REJOIN_SECONDS, Presence
from reliamq.parts.shares import foreign_message
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import BrokerUnavailable, Foreign, Message, RejectionReason
from reliamq_redis.consuming.lease import NEW, ShareLease, ShareLost
from reliamq_redis.consuming.window import Grant, StreamWindow, order_of
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES, explained, is_elsewhere, why_refused
from reliamq_redis.wire.foreign import read_foreign
from reliamq_redis.wire.records import DATA, KEY, Fields, attempts_in, message_of, own_fields, readable, usual_message

__all__ = ["LONGEST_REST_SECONDS", "REQUEST_FAILED", "Memory", "StreamShare"]

logger = logging.getLogger("reliamq.redis")
SETTLE_SECONDS = 2.0
"""How long a hand-over waits at most for the worker to release deliveries whose handlers have not started."""
ASK_SECONDS = 0.1
"""The pause before a member asks again for a share that another one has."""
LOOK_SECONDS = 5.0
"""The longest pause before a look for due retries outside the stream; one that is stored meanwhile is due later."""
MOST_FETCHED, MOST_PENDING = 250, 25
"""The most entries in one answer: of new ones, whose size is roughly known, and of those that the group had before."""
QUICK = 0.25
"""An answer that comes within this part of its time limit lets the next one have twice as many entries."""
MOST_FIELDS = 6_900
"""Names and values of an entry that can be written again; Lua passes on 8,000 at once."""
LONGEST_REST_SECONDS = 5.0
"""The longest pause before a member takes a share again that it could not keep."""
REQUEST_FAILED = "%s: a request to the broker failed; retrying: %s"


@dataclass(slots=True)
class Memory:
    """What a member remembers of a share, even while another member has it.

    reached: the id of the last entry that the group has fetched, as far as this member knows.
    most: the largest number of entries to fetch at once.
    pause: the pause before the member takes the share again after an error.  It grows while errors follow one another.
    """

    reached: str = "0-0"
    most: int = MOST_FETCHED
    pause: RetryDelay = field(default_factory=lambda: RetryDelay(first=REJOIN_SECONDS, ceiling=LONGEST_REST_SECONDS))


class StreamShare:
    """Takes one share for a member, fetches its messages, and hands it over.  The share is one stream of a topic.

    retiring: the share will be handed over, so no more messages are delivered or started.
    settled: an event that is set whenever a delivery ends.
    presence: the member in its group.  The share tells it of new messages, and asks it whether handlers still run.
    foreign: how to read the entries, if the stream is another program's.
    retry_log: gets the requests that fail and are retried.  All streams of a consumer use the same one.
    """

    def __init__(
        self,
        lease: ShareLease,
        settings: RedisSettings,
        presence: Presence,
        memory: Memory,
        foreign: Foreign | None,
        *,
        retry_log: OutageLog,
    ) -> None:
        self.number, self.retiring, self.settled = lease.keys.lane, False, asyncio.Event()
        self._topic, self._group = lease.keys.topic, lease.keys.group
        self._lease, self._settings, self._presence, self._memory = lease, settings, presence, memory
        self._foreign, self._writing = foreign, asyncio.Lock()
        self._retry_log = retry_log
        self._ended = asyncio.Event()  # the share is retiring, or lost
        self._window: StreamWindow | None = None

    # --- its life --------------------------------------------------------------------------------------------------

    async def hold(self) -> None:
        """Take the share, keep it until another member wants it, and hand it over.
        Raises ShareLost, BrokerUnavailable and redis-py's errors.
        """
        grant = await self._take()
        if grant is None:
            return
        self._check_position(grant.position, is_new=grant.is_new)
        window = StreamWindow(self._group, grant, prefetch=self._settings.prefetch)
        try:
            for name, fields in await self._pending("0-0"):
                self._take_in(window, name.decode(), fields, came_back=True)
            window.all_came()
            self._window = window  # from here on the messages may be delivered
            self._presence.had_share = True
            self._presence.changed.set()
            await self._serve(window)
            await self._hand_over(window)
        finally:  # without a hand-over, the next member assumes that this one died with what is not settled
            self._window = None
            self._presence.changed.set()

    @property
    def window(self) -> StreamWindow | None:
        """The messages of the share that this member has in memory; None if another member may have the share."""
        if self._window is not None and not self._lease.is_sure():
            self._lose()
        return self._window

    async def _take(self) -> Grant | None:
        """Ask for the share until this member gets it.  Return None if it must leave the share to others."""
        while not self.retiring:
            if grant := await self._lease.take():
                return grant
            await wait_for_event(self._ended, ASK_SECONDS)
        return None

    def _check_position(self, position: str, *, is_new: bool = False) -> None:
        """Remember the group's place in the stream, and log an error if the group has lost the one that it had.

        position: the last entry that the group has fetched.  is_new: the group was missing, and was made again.
        """
        if is_new:
            self._report_loss("the group was missing on the stream and starts again at its first entry", None)
        elif order_of(position) < order_of(self._memory.reached):
            # An entry id starts with the server's time in milliseconds, and lost entries are newer than this one
            since = order_of(position)[0] / 1000 or None
            self._report_loss(f"the group's position fell back from {self._memory.reached} to {position}", since)
        self._memory.reached = position

    def _report_loss(self, evidence: str, since: float | None) -> None:
        if self._foreign is None:
            report_data_loss(logger, self._lease.label, evidence, since=since)
        else:
            logger.error("%s: %s; ask the stream's owner what it has lost", self._lease.label, evidence)

    def retire(self) -> None:
        """Stop delivering, so that another member can have the share."""
        if not self.retiring:
            self.retiring = True
            self._ended.set()
            self.settled.set()

    def _lose(self) -> None:
        self._window = None
        self._ended.set()

    # --- while this member has it ----------------------------------------------------------------------------------

    async def _serve(self, window: StreamWindow) -> None:
        """Fetch entries, and renew the lease, until another member wants the share.

        Raises ShareLost, BrokerUnavailable and redis-py's errors; if the server is away, only when the lease has ended.
        """
        while not self._ended.is_set():
            try:
                await self._fetch_or_wait(window)
            except (*FAILURES, BrokerUnavailable) as error:
                busy = why_refused(error) is RejectionReason.UNAVAILABLE
                away = busy or isinstance(error, BrokerUnavailable) or is_elsewhere(error)
                if not away or not self._lease.is_sure():
                    raise
                self._retry_log.warning(REQUEST_FAILED, self._lease.label, explained(self._settings, error))
                await asyncio.sleep(ASK_SECONDS)
        if self._window is None:
            raise ShareLost(f"{self._lease.label} may be another member's: its lease ended")

    async def _fetch_or_wait(self, window: StreamWindow) -> None:
        left = -1
        if room := min(window.room, self._memory.most):
            position, entries, left = await self._fetch(NEW, room)
            if order_of(position) > order_of(self._memory.reached):  # the last answer was lost
                entries = await self._pending(self._memory.reached)
            self._advance(position, entries)
            if entries:
                self._take_in_new(window, entries)
                self._presence.changed.set()
                if window.passed_over >= MOST_FETCHED:  # else many entries of other groups pile up
                    await self.write()
                return
        await self.write(renew=not room)
        await self._pause(window, left)

    def _advance(self, position: str, entries: Sequence[tuple[bytes, Fields]]) -> None:
        """Remember the last of the entries that were just fetched.

        position: the last entry that the group had fetched before them.  Raises ShareLost if this member remembers a
        later one: then the group has gone back in the stream, as it may in a failover.
        """
        left = self._memory.reached
        if order_of(position) < order_of(left):
            self._check_position(position)
            raise ShareLost(f"{self._lease.label} is at {position}, and this member left it at {left}")
        self._memory.reached = entries[-1][0].decode() if entries else position  # somebody may have moved the group

    async def _pause(self, window: StreamWindow, left: int) -> None:
        """Wait for new entries, room in the window, or the next retry.

        left: the milliseconds until a message outside the stream is due for its retry; -1: there is none.
        """
        seconds = min(self._lease.seconds / 3, LOOK_SECONDS)
        if left >= 0:
            seconds = min(seconds, left / 1000)
        waits: list[Coroutine[Any, Any, object]] = [self._ended.wait()]
        if window.room:
            waits.append(self._lease.hear_of_new(self._memory.reached, max(0.005, seconds)))
        else:
            self.settled.clear()
            waits.append(self.settled.wait())
        tasks = [asyncio.ensure_future(each) for each in waits]
        try:
            # Reading ends by itself; a cancelled read would cost its connection
            limit = None if window.room else seconds
            await asyncio.wait(tasks, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for task in tasks:
            if not task.cancelled():
                task.result()

    # --- entries ---------------------------------------------------------------------------------------------------

    async def _fetch(self, start: str, count: int) -> tuple[str, list[tuple[bytes, Fields]], int]:
        """Fetch entries as `ShareLease.fetch` does, and set how many the next call may ask for."""
        asked = time.monotonic()
        try:
            answer = await self._lease.fetch(start, count)
        except TimeoutError:  # perhaps the answer is too large
            self._memory.most = max(1, count // 2)
            raise
        if time.monotonic() - asked < QUICK * self._settings.request_timeout_seconds:
            self._memory.most = min(MOST_FETCHED, 2 * self._memory.most)
        return answer

    async def _pending(self, start: str) -> list[tuple[bytes, Fields]]:
        """Return the entries after the entry `start` that the group has fetched and not finished."""
        pending: list[tuple[bytes, Fields]] = []
        while True:
            count = min(MOST_PENDING, self._memory.most)
            try:
                _, entries, _ = await self._fetch(start, count)
            except TimeoutError:
                if count == 1 or not self._lease.is_sure():
                    raise
                continue  # with fewer entries
            pending += entries
            if len(entries) < count:
                return pending
            start = entries[-1][0].decode()

    def _take_in_new(self, window: StreamWindow, entries: list[tuple[bytes, Fields]]) -> None:
        """Move entries that no member has had before from the list to the window."""
        entries.reverse()
        while entries:  # each entry is freed at once, so that the garbage collector runs less often
            name, fields = entries.pop()
            message = usual_message(self._topic, fields) if fields and self._foreign is None else None
            if message is None:
                self._take_in(window, name.decode(), fields, came_back=False)
            else:
                window.take_new(message, name.decode())

    def _take_in(self, window: StreamWindow, name: str, fields: Fields | None, *, came_back: bool) -> None:
        if fields is None:
            logger.error("%s: somebody removed entry %s before it was handled: it is lost", self._lease.label, name)
            window.pass_over(name)
            return
        notes = own_fields(fields) if fields[-2].startswith(b"reliamq-") else {}  # they are written last
        message, ours = self._message(name, fields)
        if message.only_group not in (None, self._group) or notes.get("for", self._group) != self._group:
            window.pass_over(name)
            return
        ours = ours and len(fields) < MOST_FIELDS
        window.take_in(message, name, attempts_in(notes), ours=ours, came_back=came_back, now=time.monotonic())

    def _message(self, name: str, fields: Fields) -> tuple[Message, bool]:
        """Return the message in the entry with the id `name`, and whether it may be added to the stream again."""
        if self._foreign is not None:
            return read_foreign(self._topic, self._foreign, name, fields), False
        try:
            return message_of(self._topic, fields), True
        except (KeyError, ValueError):  # it is delivered all the same (C11)
            named, place = dict(zip(fields[::2], fields[1::2], strict=False)), f"{self.number}/{name}"
            unread = foreign_message(self._topic, place, "redis", named.get(DATA, b""), readable(fields))
            return replace(unread, key=named.get(KEY)), False

    # --- telling the server ----------------------------------------------------------------------------------------

    async def write(self, *, renew: bool = False, last: bool = False) -> None:
        """Write the changes in the window to the server.  Raises ShareLost, BrokerUnavailable and redis-py's errors.

        renew: renew the lease even without changes.  last: also give the share back.
        """
        async with self._writing:
            window = self.window
            if window is None:
                raise ShareLost(f"{self._lease.label} is not this member's any more")
            changes = window.changes()
            if not changes and not renew:
                return
            try:
                await self._lease.write(changes, last=last)
            except ShareLost:
                self._lose()
                raise
            except BaseException:  # perhaps they are written; to write them again does no harm
                window.not_written(changes)
                raise

    async def _hand_over(self, window: StreamWindow) -> None:
        """Wait for running handlers, write the last changes, and give the share back."""
        await self._wait_for_handlers(window)
        window.release_all()  # no handler has started on these, or will: may_start refuses
        await self.write(renew=True, last=True)

    async def _wait_for_handlers(self, window: StreamWindow) -> None:
        """Keep the lease until running handlers have ended, although another member wants the share."""
        began = time.monotonic()
        while window.handed and not self._presence.stopping:
            left = began + SETTLE_SECONDS - time.monotonic()
            if left <= 0 and not window.started:
                return
            self.settled.clear()
            await wait_for_event(self.settled, min(max(left, 0.1), self._lease.seconds / 3))
            with suppress(*FAILURES, BrokerUnavailable):  # the last write raises what is still wrong
                await self.write(renew=True)
