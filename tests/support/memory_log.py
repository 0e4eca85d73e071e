"""An in-memory broker on `reliamq.logkit`, with partitions, heartbeats and rebalances, but no thread or socket.

    broker = MemoryBroker()
    first = Reliamq(Settings(), backend=broker.backend())
    second = Reliamq(Settings(), backend=broker.backend(lambda operation, arguments: Fault.LOST_REPLY))

It is meant for `tests.support.virtual_time`.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import anyio

from reliamq.logkit import Extent, Log, LogBackend, Note, Record
from reliamq.logkit.settings import LogSettings
from reliamq.spi import BrokerUnavailable, Capabilities, Durability

__all__ = ["Fault", "FaultPolicy", "FaultyLog", "MemoryBroker", "no_faults"]

URL = "memory-log://"
CAPABILITIES = Capabilities(
    Durability.FSYNCED, networked=False, survives_restart=False, shared_between_processes=False, only_own_topics=True
)
READ_TIMEOUT_SECONDS = 5
READ_LIMIT = 500


class Fault(Enum):
    LOST_REQUEST = "lost request"
    LOST_REPLY = "lost reply"


FaultPolicy = Callable[[str, tuple[Any, ...]], Fault | None]
"""Takes the name and the arguments of a `Log` operation, and returns the fault to inject, if any."""


def no_faults(operation: str, arguments: tuple[Any, ...]) -> None:
    return None


class FaultyLog:
    """A client of any `Log` that loses requests and replies according to a policy."""

    def __init__(self, log: Log, policy: FaultPolicy) -> None:
        self._log = log
        self._policy = policy

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._log, name)
        is_operation = callable(attribute) and hasattr(Log, name) and name != "aclose"
        return partial(self._call, name) if is_operation else attribute

    async def transmit(self) -> None:
        """Wait while a request or a reply is in transit."""
        await asyncio.sleep(0)

    async def _call(self, operation: str, *arguments: Any) -> Any:
        await self.transmit()
        fault = self._policy(operation, arguments)
        if fault is Fault.LOST_REQUEST:
            raise BrokerUnavailable(URL, "the request was lost")

        reply = await getattr(self._log, operation)(*arguments)
        await self.transmit()

        if fault is None:
            return reply
        if operation == "append":
            return [TimeoutError()] * len(reply)
        raise BrokerUnavailable(URL, "the reply was lost")


class MemoryBroker:
    """The data of one broker, and the operations of `reliamq.logkit.Log` on it."""

    atomic = True
    largest = 64 * 2**20

    def __init__(self) -> None:
        self._sequence = itertools.count(1)
        self._partitions = defaultdict[tuple[str, int], list[Record]](list)
        self._appended = defaultdict[tuple[str, int], asyncio.Event](asyncio.Event)
        self._ends = defaultdict[tuple[str, int], int](int)
        self._stored_at: dict[int, float] = {}
        self._notes: dict[str, Note] = {}

    def backend(self, policy: FaultPolicy = no_faults, **settings: Any) -> LogBackend:
        """Return a new client of this broker. The settings are those of `LogSettings`."""
        return LogBackend("memory-log", URL, CAPABILITIES, lambda: FaultyLog(self, policy), (), LogSettings(**settings))

    def note_at(self, place: str) -> Note:
        return self._notes[place]

    async def create(self, topics: Sequence[str]) -> None:
        pass

    async def inspect(self, topic: str) -> dict:
        return {}

    async def append(self, topic: str, records: Sequence[Record]) -> list[int]:
        positions = [next(self._sequence) for _ in records]
        for record, position in zip(records, positions, strict=True):
            self._partitions[topic, record.share].append(replace(record, position=position))
            self._ends[topic, record.share] = position
            self._stored_at[position] = time.time()
            if appended := self._appended.pop((topic, record.share), None):
                appended.set()
        return positions

    async def read(self, topic: str, partition: int, after: int) -> list[Record]:
        if not self._records_after(topic, partition, after):
            with anyio.move_on_after(READ_TIMEOUT_SECONDS):
                await self._appended[topic, partition].wait()
        return self._records_after(topic, partition, after)[:READ_LIMIT]

    async def measure(self, topic: str, partition: int, after: int) -> Extent:
        records = self._records_after(topic, partition, after)
        first_at = self._stored_at[records[0].position] if records else None
        return Extent(len(records), first_at, self._ends[topic, partition], time.time())

    async def trim(self, topic: str, partition: int, position: int, stored_before: float) -> None:
        self._partitions[topic, partition] = [
            record
            for record in self._partitions[topic, partition]
            if record.position > position or self._stored_at[record.position] >= stored_before
        ]

    async def notes(self, pattern: str, limit: int) -> list[Note]:
        return [note for key, note in self._notes.items() if fnmatchcase(key, pattern)][:limit]

    async def count(self, pattern: str) -> int:
        return len(await self.notes(pattern, len(self._notes)))

    async def write(self, notes: Sequence[Note]) -> list[int | None]:
        return [self._compare_and_set(note) for note in notes]

    async def aclose(self) -> None:
        pass

    def _records_after(self, topic: str, partition: int, after: int) -> list[Record]:
        return [record for record in self._partitions[topic, partition] if record.position > after]

    def _compare_and_set(self, note: Note) -> int | None:
        stored = self._notes.get(note.place)
        if note.revision not in (None, stored.revision if stored else 0):
            return None

        revision = next(self._sequence)
        self._notes.pop(note.place, None)  # keeps the notes in the order of their last writes
        if note.content:
            self._notes[note.place] = replace(note, revision=revision)
        return revision
