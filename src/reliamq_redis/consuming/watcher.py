"""Waits for new entries in many streams with a few blocking reads.

One `XREAD` can name many streams, but in a Cluster only streams of one hash slot. It delivers nothing to a consumer
group, so it needs no lease, and one read serves all groups.

A blocked read cannot be extended: `CLIENT UNBLOCK` needs an administrator's permission, and cancelling the read closes
its connection. So a stream that no running read covers gets another read, and reads are merged when they time out.
A read is sent again after each entry, so a few busy streams are split from many quiet ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

from reliamq.runtime.tasks import end_tasks
from reliamq_redis.wire.records import order_of
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["StreamWatcher", "Wakeup"]

BLOCK_SECONDS = 3.0
MAX_READS = 8
"""The limit of concurrent reads, and so of their connections, for one server or hash slot."""
REPLACE_AFTER_SECONDS = 0.01
"""At that limit, a stream waits this long for a read to return. Then a read is cancelled to make room."""
HANDSHAKE_ROUND_TRIPS = 3
"""On a slow server, it waits as long as replacing the connection of the cancelled read would take."""
SPLIT_AFTER_ENTRIES = 32
MIN_QUIET_STREAMS = 16
"""A read is split if so many entries came from a few streams, while at least so many other streams had none."""
FETCH_ROUNDS = 2
"""The rounds of the event loop in which a woken consumer queues its fetch, and the fetch is sent."""

Wakeup = asyncio.Future[bool]
"""Ends a wait. The watcher sets it to True when there is an entry."""
Positions = dict[str, str]
"""The entry id after which a read looks for entries, by stream."""


class StreamWatcher:
    """Wakes the consumers of a process when their streams have new entries."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._groups: dict[tuple[Address, int], _StreamGroup] = {}

    async def wait(self, stream: str, position: str, wakeup: Wakeup) -> bool:
        """Wait until the stream has an entry after `position`, or the caller sets `wakeup`. Return its result.

        Raises the errors of `Servers.call`. An error reply may be about another stream of the same read.
        """
        address = await self._servers.locate(stream)
        location = address, self._servers.slot_of(stream)
        if location not in self._groups:
            round_trip_seconds = partial(self._servers.round_trip_seconds, address)
            self._groups[location] = _StreamGroup(partial(self._read, address), round_trip_seconds)

        return await self._groups[location].wait(stream, position, wakeup)

    async def check(self, stream: str) -> None:
        """Raise the errors of `Servers.call` if the stream cannot be read on its own."""
        await self._servers.call(stream, "XREAD", "STREAMS", stream, "$")

    async def _read(self, address: Address, positions: Positions) -> Mapping[str, str]:
        """Block until some streams have an entry after their position. Return the id of the first in each."""
        command = ("XREAD", "COUNT", 1, "BLOCK", int(BLOCK_SECONDS * 1000), "STREAMS", *positions, *positions.values())
        reply: Any = await self._servers.call_blocking(address, command, BLOCK_SECONDS)

        streams = reply.items() if isinstance(reply, dict) else reply or ()  # RESP3 returns a map
        return {stream.decode(): entries[0][0].decode() for stream, entries in streams}

    async def close(self) -> None:
        """End all reads. Call this only when no consumer waits."""
        await end_tasks([task for group in self._groups.values() for task in group.stop()])


class _StreamGroup:
    """The streams that one command may name, with their waiting consumers and running reads.

    Each waiting consumer is covered by a read at or before its position, or its stream is in `_uncovered`.
    """

    def __init__(
        self, read: Callable[[Positions], Awaitable[Mapping[str, str]]], round_trip_seconds: Callable[[], float]
    ) -> None:
        self._read = read
        self._round_trip_seconds = round_trip_seconds
        self._waiters: dict[str, dict[Wakeup, str]] = {}
        self._uncovered = set[str]()
        self._reads: dict[asyncio.Task[None], Positions] = {}
        self._busy_reads = set[asyncio.Task[None]]()  # their last reply had entries
        self._tasks = set[asyncio.Task[None]]()  # also has the reads that were cancelled and have not ended yet
        self._scheduled: asyncio.Handle | None = None

    async def wait(self, stream: str, position: str, wakeup: Wakeup) -> bool:
        waiters = self._waiters.setdefault(stream, {})
        waiters[wakeup] = position
        try:
            if not self._is_covered(stream, position):
                self._uncovered.add(stream)
                self._schedule_read()
            return await wakeup
        finally:
            del waiters[wakeup]
            if not waiters:
                del self._waiters[stream]

    def stop(self) -> Iterable[asyncio.Task[None]]:
        """Start no more reads, and return the tasks that the caller must end."""
        self._uncovered.clear()
        self._reads.clear()
        if self._scheduled is not None:
            self._scheduled.cancel()
        return self._tasks

    # --- coverage --------------------------------------------------------------------------------------------------

    def _is_covered(self, stream: str, position: str) -> bool:
        for positions in self._reads.values():
            watched = positions.get(stream)
            if watched is not None and (watched == position or order_of(watched) < order_of(position)):
                return True
        return False

    def _earliest_positions(self, streams: Iterable[str]) -> Positions:
        """Return the earliest position at which a consumer waits, for those of the streams that have one."""
        return {
            stream: min(waiters.values(), key=order_of) for stream in streams if (waiters := self._waiters.get(stream))
        }

    def _take_uncovered(self) -> Positions:
        positions = self._earliest_positions(self._uncovered)
        self._uncovered.clear()
        if self._scheduled is not None:
            self._scheduled.cancel()
            self._scheduled = None
        return positions

    # --- reads -----------------------------------------------------------------------------------------------------

    def _schedule_read(self) -> None:
        """Start a read soon, for all streams that are uncovered by then."""
        if self._scheduled is None:
            delay = 0.0
            if len(self._reads) >= MAX_READS:
                delay = max(REPLACE_AFTER_SECONDS, HANDSHAKE_ROUND_TRIPS * self._round_trip_seconds())
            self._scheduled = asyncio.get_running_loop().call_later(delay, self._start_read)

    def _start_read(self) -> None:
        positions = self._take_uncovered()
        if not positions:
            return

        if len(self._reads) >= MAX_READS:
            smallest = min(self._reads, key=lambda task: len(self._reads[task]))
            positions |= self._earliest_positions(self._reads.pop(smallest))
            smallest.cancel()

        self._add_read(positions)

    def _add_read(self, positions: Positions) -> None:
        task = asyncio.create_task(self._keep_reading(positions), name="Redis blocking read")
        self._reads[task] = positions
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep_reading(self, positions: Positions) -> None:
        task: Any = asyncio.current_task()
        active: list[str] = []
        try:
            while positions and task in self._reads:  # the client may have swallowed a cancellation
                if first_ids := await self._read(positions):
                    self._busy_reads.add(task)
                    self._wake(first_ids, positions)
                    for _ in range(FETCH_ROUNDS):  # the next read is then sent while the server runs the fetch
                        await asyncio.sleep(0)

                    active += first_ids
                    if len(active) >= SPLIT_AFTER_ENTRIES and task in self._reads:
                        self._split(positions, set(active))
                        active.clear()
                else:
                    self._busy_reads.discard(task)
                    active.clear()
                    self._merge(positions)

                if task in self._reads:
                    positions |= self._take_uncovered()
        except Exception as error:
            for stream in positions:
                for wakeup in self._waiters.get(stream, ()):
                    if not wakeup.done():
                        wakeup.set_exception(error)
        finally:
            self._reads.pop(task, None)
            self._busy_reads.discard(task)

    def _wake(self, first_ids: Mapping[str, str], positions: Positions) -> None:
        """Wake the consumers that have not read these entries, and move the read's positions past them."""
        for stream, entry_id in first_ids.items():
            waiters = self._waiters.get(stream, {})
            behind = [wakeup for wakeup, position in waiters.items() if order_of(position) < order_of(entry_id)]
            for wakeup in behind:
                if not wakeup.done():
                    wakeup.set_result(True)

            if behind:  # after a single entry, they wait at this position again, and need no other read
                positions[stream] = entry_id
            elif waiters:
                positions |= self._earliest_positions([stream])
            else:  # its consumers are busy, and the read would only walk through their backlog
                del positions[stream]

    def _split(self, positions: Positions, active: Collection[str]) -> None:
        """Move the quiet streams to a read of their own, unless the entries are spread over many streams."""
        quiet = [stream for stream in positions if stream not in active]
        if len(active) <= SPLIT_AFTER_ENTRIES // 2 and len(quiet) >= MIN_QUIET_STREAMS and len(self._reads) < MAX_READS:
            self._add_read({stream: positions.pop(stream) for stream in quiet})

    def _merge(self, positions: Positions) -> None:
        """After a timeout, end a read that the others make redundant, or else extend it to all quiet streams."""
        # Streams without a waiter stay, because their consumers may just be renewing their leases
        awaited = self._earliest_positions(positions)
        own = positions | awaited
        positions.clear()
        if not awaited or all(self._is_covered(stream, position) for stream, position in own.items()):
            return

        for task, others in self._reads.items():
            if task not in self._busy_reads:
                own = others | self._earliest_positions(others) | own
        positions |= own
