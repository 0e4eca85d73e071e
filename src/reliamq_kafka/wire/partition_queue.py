"""Sends records to one partition, one batch after another, so that their order holds through every failure (P5).

If the broker refuses a batch because of a message in it, the queue halves the batch until it finds the messages to
blame, and stores the others.  The outcome is noted on each record as soon as it is known, even if its caller stopped
waiting long ago.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from reliamq.parts.chains import Place, fail, held_back, is_behind
from reliamq.parts.closing import CLOSE_SECONDS
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.tasks import run_shielded
from reliamq.spi import Confirmation, InDoubt, Message, Outcome, Rejection, RejectionReason
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.errors import Fate, fate_of
from reliamq_kafka.wire.private import Batch
from reliamq_kafka.wire.producers import Producers
from reliamq_kafka.wire.records import Headers, headers_of, plain_headers_of

__all__ = [
    "LARGEST_BATCH",
    "Addressed",
    "Lines",
    "PartitionQueue",
    "PartitionQueues",
    "Sending",
    "Wire",
    "concluded",
    "is_judged",
    "outcomes_of",
]

ATTEMPTS = 8
"""How often a batch is sent if the reason why it is not stored lies outside it."""
LARGEST_BATCH = 512 * 1024
"""The most bytes in one batch for the client."""
NO_COMPRESSION, NO_TIME = 0, -1
ONE_TO_BLAME = frozenset({RejectionReason.TOO_LARGE, RejectionReason.INVALID})
"""Verdicts on a single message; any other verdict is on all messages to the topic."""


class Sending:
    """One record that is being sent, and its outcome."""

    __slots__ = ("concluded_at", "handed_at", "headers", "key", "message_id", "outcome", "place", "queue", "value")

    def __init__(self, message_id: str, key: bytes | None, value: bytes | None, headers: Headers | Message) -> None:
        # The headers are made from a message when its record is written.  If thousands of waiting messages kept theirs,
        # Python's garbage collector would go through the whole process again and again
        # value: None removes the key from a compacted topic
        self.message_id, self.key, self.value, self.headers = message_id, key, value, headers
        self.outcome: Outcome | None = None  # None until it is known
        self.concluded_at = 0.0  # the monotonic time at which the outcome became known
        self.place: Place | None = None  # among the messages of its key in one call that sends a batch
        # When the client got the record, in milliseconds since 1970; 0: not yet.  A record that is written again keeps
        # this time, so that it fits again into the same batch
        self.handed_at = 0
        self.queue: PartitionQueue  # the one that sends the record

    def fail(self, outcome: Rejection | InDoubt) -> None:
        """Set the outcome of a record that is not confirmed."""
        self.outcome, self.concluded_at = outcome, time.monotonic()
        fail(self.place)  # later messages of its key in the same call are then not stored

    def take(self, place: Place | None) -> None:
        """Remember the message's place among those of its key in the caller's batch; None if it has no key."""
        # A caller may send a message again while the record is still on its way since an earlier batch
        self.place = place
        if self.outcome is not None and not isinstance(self.outcome, Confirmation):
            fail(place)  # as above

    def give_up(self) -> Rejection | InDoubt:
        """Return the outcome of a record that has none at its deadline.  If it waits in the queue, take it out."""
        if self.handed_at:
            return InDoubt(self.message_id, "Kafka has not confirmed it by the deadline; the attempt goes on")
        self.queue.withdraw(self)  # it will never be sent
        detail = "not sent: an earlier batch to its partition is not confirmed yet (too few replicas, or no leader)"
        return Rejection(self.message_id, RejectionReason.UNAVAILABLE, detail)


async def concluded(sendings: Iterable[Sending], deadline: float) -> bool:
    """Wait for all outcomes until the deadline (monotonic seconds), and return whether they are known."""
    try:  # if this is cancelled, the records are still sent
        async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
            for sending in sendings:
                while sending.outcome is None:
                    await sending.queue.news.wait()
    except TimeoutError:
        return False
    return True


async def outcomes_of(sendings: Sequence[Sending], deadline: float) -> Sequence[Outcome]:
    """Wait for outcomes until the deadline at most (monotonic seconds), and return one for each record."""
    await concluded(sendings, deadline)
    return [sending.outcome or sending.give_up() for sending in sendings]


class Wire(Protocol):
    """Sends batches with a producer that can be replaced."""

    generation: int  # grows with each new producer

    async def deliver(self, batch: Batch, topic: str, partition: int) -> int:
        """Store a batch, and return its first offset; -1 if that is not known.  Raises the client's exceptions."""
        ...

    async def replace(self, generation: int) -> None:
        """Replace producer number `generation`, unless another caller has done so or no new one can connect."""
        ...


class PartitionQueue:
    """Sends records to one partition, in their order."""

    def __init__(
        self, wire: Wire, topic: str, partition: int, limit: int, *, timeless: bool = False, plain: bool = False
    ) -> None:
        self._wire, self.topic, self._partition, self._limit = wire, topic, partition, limit  # bytes in a batch
        self._timeless = timeless  # send no time with records, so that they are not refused because a clock is wrong
        self._headers_of = plain_headers_of if plain else headers_of
        self._waiting: deque[Sending] = deque()
        self._task: asyncio.Task[None] | None = None  # the only one that sends
        self._closed = False
        self.news = asyncio.Event()  # set when the next outcomes are known; a new event then replaces it

    def add(self, sendings: Sequence[Sending]) -> None:
        """Put these records at the end of the queue, without waiting until they are sent."""
        for sending in sendings:
            sending.queue = self
        if self._closed:
            self._give_back(sendings, "not sent: it is closed")
            return
        self._waiting.extend(sendings)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._drain(), name=f"to {self.topic}/{self._partition}")

    def withdraw(self, sending: Sending) -> None:
        """Take out a record that still waits in the queue, so that it is never sent."""
        self._waiting.remove(sending)

    def cancel(self) -> asyncio.Task[None] | None:
        """Stop for good, and return the task to wait for, if any."""
        self._closed = True
        self._give_back_waiting()
        if self._task is not None:
            self._task.cancel()  # records that the client has may still be stored
        return self._task

    async def _drain(self) -> None:
        while self._waiting:
            packed: list[Sending] = []
            try:
                batch = self._pack(packed)
                if packed:
                    await self._deliver(batch, packed)
            except Exception as error:  # for example no new producer can be made; nobody may wait for ever
                self._conclude_doubtful([one for one in packed if one.outcome is None], error)

    def _pack(self, packed: list[Sending]) -> Batch:
        """Return a batch with the next records of the queue, and move these from the queue to `packed`."""
        batch, now, waiting = Batch(self._limit, NO_COMPRESSION), int(time.time() * 1000), self._waiting
        while waiting:
            sending = waiting[0]
            if sending.place is not None and is_behind(sending.place):
                self._fail(waiting.popleft(), held_back(sending.message_id))
                continue
            try:  # the first record fits whatever its size, because the broker decides whether it is too large
                fits = self._put(batch, sending, now)
            except Exception as error:  # its key, value or headers may be anything
                why = f"it cannot be written as a record: {error}"
                self._fail(waiting.popleft(), Rejection(sending.message_id, RejectionReason.INVALID, why, error))
                return self._packed_again(packed)  # it may have left something in the batch
            if not fits:
                break
            packed.append(waiting.popleft())
            sending.handed_at = now
        return batch

    def _packed_again(self, sendings: Sequence[Sending]) -> Batch:
        """Return a new batch with records that were together in a batch before."""
        batch = Batch(self._limit, NO_COMPRESSION)
        for sending in sendings:
            if not self._put(batch, sending, sending.handed_at):  # confirmed with the others, it would be lost
                raise RuntimeError(f"{sending.message_id} fitted into a batch and does not again")
        return batch

    def _put(self, batch: Batch, sending: Sending, timestamp: int) -> bool:
        headers = self._headers_of(sending.headers) if isinstance(sending.headers, Message) else sending.headers
        return batch.put(NO_TIME if self._timeless else timestamp, sending.key, sending.value, headers)

    async def _deliver(self, batch: Batch, sendings: Sequence[Sending]) -> None:
        pause = RetryDelay(first=0.1, ceiling=0.8)
        for attempt in range(1, ATTEMPTS + 1):
            generation = self._wire.generation
            try:
                first = await self._wire.deliver(batch, self.topic, self._partition)
            except Exception as error:
                fate = fate_of(error)
                if fate is Fate.UNKNOWN:
                    self._conclude_doubtful(sendings, error)
                await self._wire.replace(generation)  # the producer's numbering of the partition is broken
                if fate is Fate.UNKNOWN:
                    return
                if isinstance(fate, RejectionReason):
                    await self._refuse(sendings, fate, error)
                    return
            else:
                self._confirm(sendings, first)
                return
            if attempt == ATTEMPTS:
                break
            await asyncio.sleep(pause.longer())
            batch = self._packed_again(sendings)
        self._give_back(sendings, f"not stored in {ATTEMPTS} attempts")
        self._give_back_waiting()

    def _confirm(self, sendings: Sequence[Sending], first: int) -> None:
        """Set the outcomes of stored records.  first: the offset of the first one; -1 if Kafka had them already."""
        log, now = f"{self._partition}/", time.monotonic()
        for offset, sending in enumerate(sendings, first):
            sending.outcome = Confirmation(sending.message_id, f"{log}{offset}" if first >= 0 else None)
            sending.concluded_at = now
        self._tell()

    def _fail(self, sending: Sending, outcome: Rejection | InDoubt) -> None:
        sending.fail(outcome)
        self._tell()

    def _tell(self) -> None:
        """Wake the callers that wait for outcomes."""
        self.news.set()
        self.news = asyncio.Event()

    def _conclude_doubtful(self, sendings: Sequence[Sending], error: Exception) -> None:
        """Set the outcomes of these records to in doubt, and reject the records that wait behind them in the queue."""
        # Otherwise a waiting record could be stored first, and then an earlier one that its caller sends again
        for sending in sendings:
            self._fail(sending, InDoubt(sending.message_id, f"Kafka may have it: {error!r}", error))
        self._give_back_waiting()

    def _give_back_waiting(self) -> None:
        behind = [*self._waiting]
        self._waiting.clear()
        self._give_back(behind, "not sent: what was before it on its partition is not stored, or in doubt")

    def _give_back(self, sendings: Sequence[Sending], why: str) -> None:
        for sending in sendings:
            self._fail(sending, Rejection(sending.message_id, RejectionReason.UNAVAILABLE, why))

    async def _refuse(self, sendings: Sequence[Sending], reason: RejectionReason, error: Exception) -> None:
        """Reject records that the broker refused.  If one alone may be to blame, send halves again to find it."""
        if len(sendings) > 1 and reason in ONE_TO_BLAME:
            first, second = sendings[: len(sendings) // 2], sendings[len(sendings) // 2 :]
            self._waiting.extendleft(reversed(second))
            await self._deliver(self._packed_again(first), first)
            return
        for one in sendings:
            refused = Rejection(one.message_id, reason, f"Kafka refused it: {error}", error)
            self._fail(one, held_back(one.message_id) if is_behind(one.place) else refused)


class PartitionQueues:
    """Has a queue for each partition that is written to.  plain: the topics whose records get no attributes."""

    def __init__(self, wire: Wire, *, timeless: bool = False, plain: Collection[str] = ()) -> None:
        self._wire, self._timeless, self._plain = wire, timeless, plain
        self._queues: dict[tuple[str, int], PartitionQueue] = {}

    def to(self, topic: str, partition: int, largest: int = LARGEST_BATCH) -> PartitionQueue:
        """Return the queue of a partition.  largest: the size in bytes of the largest batch that the topic accepts."""
        queue = self._queues.get((topic, partition))
        if queue is None:
            limit = min(largest, LARGEST_BATCH)
            queue = PartitionQueue(
                self._wire, topic, partition, limit, timeless=self._timeless, plain=topic in self._plain
            )
            self._queues[topic, partition] = queue
        return queue

    async def aclose(self) -> None:
        """Stop all queues within a limited time.  Records that are on their way may be stored."""
        tasks = {task for queue in self._queues.values() if (task := queue.cancel()) is not None}
        if tasks:
            await asyncio.wait(tasks, timeout=CLOSE_SECONDS)


@dataclass(frozen=True, slots=True)
class Addressed:
    """A record, and the partition to which it goes."""

    topic: str
    partition: int
    sending: Sending
    largest: int = LARGEST_BATCH  # the size in bytes of the largest batch that the topic accepts


class Lines:
    """Writes records as they are to given partitions of any topics."""

    def __init__(self, settings: KafkaSettings) -> None:
        self._settings, self._producers = settings, Producers(settings)
        self._queues = PartitionQueues(self._producers)
        self._connecting = asyncio.Lock()

    async def send(self, batch: Sequence[Addressed], *, deadline: float) -> Sequence[Outcome]:
        """Store records, and return one outcome for each, in the given order.

        deadline: monotonic seconds.  Raises BrokerUnavailable, NotPermitted if no record could be tried.
        """
        if not batch:
            return ()
        async with bounded(self._settings, "connecting", deadline - time.monotonic()), self._connecting:
            if not self._producers.are_connected:
                await self._producers.start()
        for one in batch:
            self._queues.to(one.topic, one.partition, one.largest).add([one.sending])
        return await outcomes_of([one.sending for one in batch], deadline)  # if cancelled, any record may be stored

    async def aclose(self) -> None:
        """Stop within a limited time, even in a cancelled task.  Records that are on their way may be stored."""
        try:
            await run_shielded(self._queues.aclose())
        finally:
            if self._producers.are_connected:
                await self._producers.stop()


def is_judged(outcome: Outcome | None) -> bool:
    """Return whether an outcome is final: the record is stored, or was refused because of the message itself."""
    return isinstance(outcome, Confirmation) or (isinstance(outcome, Rejection) and outcome.reason.judges_message)
