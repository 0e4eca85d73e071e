"""Long retries (C6): a message that gives way waits in the topic of delays, and then comes back to its own topic.

The topic of delays has the record before the original is marked as finished.  A crash in between may double the
message, but never loses it.  The mover brings it back.  `reliamq_kafka.delays.delayed` says how a delay is cut
into waits.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from math import inf

from aiokafka.errors import KafkaError

from reliamq.parts.attempts import Attempts
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import Confirmation, Outcome, Rejection, RejectionReason
from reliamq_kafka.catalog.own_topics import DELAYS_TOPIC, create_delays
from reliamq_kafka.catalog.topics import KnownTopics
from reliamq_kafka.delays.delayed import first_wait, original
from reliamq_kafka.delays.mover import Mover
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, open_admin
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.partition_queue import Addressed, Lines, Sending
from reliamq_kafka.wire.records import Record

__all__ = ["Delays", "Postponement", "SharedDelays", "open_delays"]

ADDED_BYTES, HEADER_BYTES = 1024, 10
"""How many bytes a batch and the headers for a long retry add to a record, and how many a batch adds to each header."""


@dataclass(frozen=True, slots=True)
class Postponement:
    """A record of `topic` that is to come back to `group` after `delay`."""

    topic: str
    group: str
    record: Record
    attempts: Attempts  # with the present one
    delay: timedelta


class Delays:
    """Stores the records that wait long for a retry, for all groups."""

    def __init__(self, settings: KafkaSettings, name: str, mover: Mover, lines: Lines, stack: AsyncExitStack) -> None:
        self._settings, self._name, self._mover, self._lines, self._stack = settings, name, mover, lines, stack
        self._admin: Admin | None = None
        self._topics: KnownTopics
        self._partitions = 0  # of the topic of delays; 0: it may not exist
        self._preparing = asyncio.Lock()

    async def postpone(self, batch: Sequence[Postponement], *, deadline: float) -> Sequence[Outcome]:
        """Store records that come back after their delay, and return one outcome for each, in the given order.

        The original may be marked as finished only if the outcome is a Confirmation.  deadline: monotonic seconds.
        Raises BrokerUnavailable, NotPermitted if no record could be tried.
        """
        if not batch:
            return ()
        partitions = await self._prepare(deadline)
        limits = {topic: await self._limit(topic, deadline) for topic in {one.topic for one in batch}}
        going = {
            place: self._addressed(one, partitions)
            for place, one in enumerate(batch)
            if _size_back(one.record) <= limits[one.topic]
        }
        # If this is cancelled, any record may be stored.  One that is not confirmed may come back twice
        outcomes = dict(zip(going, await self._lines.send(list(going.values()), deadline=deadline), strict=True))
        if not all(isinstance(outcome, Confirmation) for outcome in outcomes.values()):
            self._partitions = 0
        self._mover.wake()
        return [outcomes.get(place) or _too_large(one) for place, one in enumerate(batch)]

    async def _prepare(self, deadline: float) -> int:
        """Create the topic of delays if it is missing, and return how many partitions it has."""
        async with bounded(self._settings, f"preparing {self._name}", deadline - time.monotonic()), self._preparing:
            if self._admin is None:
                self._admin = await self._stack.enter_async_context(open_admin(self._settings))
                self._topics = await self._stack.enter_async_context(aclosing(KnownTopics(self._admin, self._settings)))
            self._partitions = self._partitions or await create_delays(self._admin, self._settings, self._name)
            return self._partitions

    async def _limit(self, topic: str, deadline: float) -> float:
        """Return the size in bytes of the largest batch that a topic accepts; infinite if the cluster does not say."""
        try:
            facts = await self._topics.of(topic, since=0.0, deadline=deadline)
        except KafkaError:  # the mover will say what is wrong with the topic
            return inf
        return inf if facts is None else facts.largest

    def _addressed(self, one: Postponement, partitions: int) -> Addressed:
        number, delayed = first_wait(one.topic, one.group, one.attempts, one.delay).into(partitions)
        headers = [*original(one.record.headers), *delayed.headers()]
        return Addressed(self._name, number, Sending(_name(one), one.record.key, one.record.value, headers))


def _name(one: Postponement) -> str:
    return f"{one.topic} at {one.record.offset}" if one.record.offset >= 0 else f"a message of {one.topic}"


def _size_back(record: Record) -> int:
    """Return how many bytes a record has at most when it is sent back to its topic after its delay."""
    # That may be more than the topic accepts: another program may have compressed the record, and reliamq does not
    headers = sum(HEADER_BYTES + len(name) + len(data or b"") for name, data in record.headers)
    return ADDED_BYTES + len(record.key or b"") + len(record.value or b"") + headers


def _too_large(one: Postponement) -> Rejection:
    detail = f"it would not fit into {one.topic} when it comes back"
    return Rejection(_name(one), RejectionReason.TOO_LARGE, detail)


@asynccontextmanager
async def open_delays(settings: KafkaSettings, name: str = DELAYS_TOPIC) -> AsyncIterator[Delays]:
    """Store records that wait long for a retry, and move back those that are due, while the block runs.

    name: of the topic in which they wait, and of the group of all processes that move them back.
    """
    lines = Lines(settings)  # nothing here connects before it is needed
    mover = Mover(settings, lines, name)
    async with (
        aclosing(lines),
        background_tasks(mover.move_for_ever(), name=f"moving {name}"),
        AsyncExitStack() as stack,
    ):
        yield Delays(settings, name, mover, lines, stack)


class SharedDelays:
    """Gives all subscriptions of a process one store for the records that wait long for a retry."""

    def __init__(self, settings: KafkaSettings, name: str = DELAYS_TOPIC) -> None:
        self._settings, self._name = settings, name
        self._users = 0

    @asynccontextmanager
    async def in_use(self) -> AsyncIterator[Delays]:
        """Yield the `Delays` of this process, which the first user opens and the last one closes."""
        if not self._users:
            self._stack = AsyncExitStack()  # entering does not wait, so no other user comes between
            self._delays = await self._stack.enter_async_context(open_delays(self._settings, self._name))
        self._users += 1
        try:
            yield self._delays
        finally:
            self._users -= 1
            if not self._users:
                await self._stack.aclose()
