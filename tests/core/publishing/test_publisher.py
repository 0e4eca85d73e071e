"""The outcomes that the batching publisher reports when its backend fails (P2, P5, P7)."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import anyio
import anyio.lowlevel
import pytest

from reliamq.publishing import ConfirmingPublisher
from reliamq.spi import Confirmation, InvalidMessage, Message, Outcome, Rejection, RejectionReason, Unconfirmed
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

DEADLINE = timedelta(seconds=5)
REAL_DEADLINE = timedelta(seconds=TIMEOUT_SECONDS)  # for the tests that do not run in virtual time


class Backend:
    """Records each batch, and returns the outcomes that `answer` computes for it."""

    gathering_rounds = 8

    def __init__(self, answer: Callable[[Sequence[Message]], Sequence[Outcome]]) -> None:
        self.answer = answer
        self.batches = list[list[str]]()

    def route(self, message: Message) -> None:
        """Use the same route for all messages."""

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        self.batches.append([message.id for message in batch])
        await anyio.lowlevel.checkpoint()
        return self.answer(batch)


class Silent:
    """Never answers."""

    gathering_rounds = 1

    def route(self, message: Message) -> None:
        """Use the same route for all messages."""

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        await anyio.sleep_forever()
        raise AssertionError


class Partitioned(Backend):
    """Has a partition for each key. The partition of `stuck` does not respond until `freed` is set."""

    def __init__(self, answer: Callable[[Sequence[Message]], Sequence[Outcome]], stuck: bytes) -> None:
        super().__init__(answer)
        self.stuck = stuck
        self.freed = anyio.Event()
        self.in_flight: set[bytes | None] = set()

    def route(self, message: Message) -> bytes | None:
        return message.key

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        (key,) = {message.key for message in batch}
        assert key not in self.in_flight, "two batches of one route at the same time"
        self.in_flight.add(key)
        if key == self.stuck:
            await self.freed.wait()
        outcomes = await super().send(batch, deadline=deadline, chained=chained)
        self.in_flight.remove(key)
        return outcomes


def message(number: int, key: bytes = b"ada") -> Message:
    return Message("orders", b"", str(number), "Order", "tests", datetime.now(UTC), key=key)


def confirmed(batch: Sequence[Message]) -> Sequence[Outcome]:
    return [Confirmation(sent.id) for sent in batch]


@asynccontextmanager
async def running(publisher: ConfirmingPublisher) -> AsyncIterator[None]:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(publisher.run)
        yield
        tasks.cancel_scope.cancel()


@pytest.mark.usefixtures("virtual_time")
async def test_closing_fails_and_lists_the_messages_that_wait_for_capacity() -> None:
    """P7"""
    publisher = ConfirmingPublisher(Silent(), max_messages=2)
    answers = list[str]()

    async def publish(number: int) -> None:
        with pytest.raises(Unconfirmed):
            await publisher.publish(message(number), deadline=timedelta(seconds=60))
        answers.append(str(number))

    with anyio.fail_after(5):
        async with anyio.create_task_group() as callers, running(publisher):
            for number in range(20):
                callers.start_soon(publish, number)
            await anyio.sleep(0.02)
            left = await publisher.drain(timedelta(milliseconds=50))

    assert sorted(left) == sorted(answers) == sorted(map(str, range(20)))


@pytest.mark.usefixtures("virtual_time")
async def test_closing_first_sends_the_messages_that_wait_for_capacity() -> None:
    """P7"""
    publisher = ConfirmingPublisher(Backend(confirmed), max_messages=1)
    async with running(publisher):
        waiting = [asyncio.ensure_future(publisher.publish(message(number), deadline=DEADLINE)) for number in range(10)]
        await anyio.lowlevel.checkpoint()
        assert await publisher.drain(DEADLINE) == []
        assert [(await task).message_id for task in waiting] == list(map(str, range(10)))


@pytest.mark.usefixtures("virtual_time")
async def test_a_message_that_makes_the_backend_raise_does_not_fail_the_rest_of_its_batch() -> None:
    """P2"""

    def raise_for_one(batch: Sequence[Message]) -> Sequence[Outcome]:
        if any(sent.id == "3" for sent in batch):
            raise KeyError("3")
        return confirmed(batch)

    publisher = ConfirmingPublisher(Backend(raise_for_one))
    async with running(publisher):
        tasks = [
            asyncio.ensure_future(publisher.publish(message(number), deadline=timedelta(seconds=1)))
            for number in range(6)
        ]
        answers = await asyncio.gather(*tasks, return_exceptions=True)

    assert [type(answer) for answer in answers] == [Confirmation] * 3 + [Unconfirmed] + [Confirmation] * 2


@pytest.mark.usefixtures("virtual_time")
async def test_a_message_with_a_transient_rejection_is_not_overtaken() -> None:
    """P5"""
    refusals = 1

    def full_at_first(batch: Sequence[Message]) -> Sequence[Outcome]:
        nonlocal refusals
        if refusals:
            refusals -= 1
            return [Rejection(sent.id, RejectionReason.STORAGE_FULL, "full") for sent in batch]
        stored.extend(sent.id for sent in batch)
        return confirmed(batch)

    stored = list[str]()
    publisher = ConfirmingPublisher(Backend(full_at_first), batch=1)
    async with running(publisher):
        await asyncio.gather(*(publisher.publish(message(number), deadline=DEADLINE) for number in range(3)))

    assert stored == ["0", "1", "2"]


@pytest.mark.usefixtures("virtual_time")
async def test_a_stuck_partition_blocks_no_other_partition() -> None:
    """P5 P6"""
    backend = Partitioned(confirmed, stuck=b"bob")
    publisher = ConfirmingPublisher(backend)
    done: list[str] = []

    async def publish(number: int, key: bytes) -> None:
        done.append((await publisher.publish(message(number, key), deadline=DEADLINE)).message_id)

    async with running(publisher), anyio.create_task_group() as callers:
        for number in range(40):
            callers.start_soon(publish, number, [b"ada", b"bob", b"cyd", b"dan"][number % 4])
        await eventually(lambda: len(done) >= 30, seconds=2)
        assert not {int(message_id) % 4 for message_id in done} & {1}
        backend.freed.set()

    assert sorted(map(int, done)) == list(range(40))
    assert len(backend.batches) < 10, "queued messages are sent in batches"
    of_bob = [int(message_id) for batch in backend.batches for message_id in batch if int(message_id) % 4 == 1]
    assert of_bob == sorted(of_bob)


@pytest.mark.usefixtures("virtual_time")
async def test_messages_that_time_out_behind_a_slow_send_are_freed() -> None:
    """P6: their capacity is reused, so the queue would otherwise grow without bound."""
    publisher = ConfirmingPublisher(Silent(), max_messages=10)
    numbers = range(10_000, 10_045)
    async with running(publisher):
        slow = publisher.publish(message(0), deadline=timedelta(hours=1))
        await anyio.wait_all_tasks_blocked()  # it is being sent, alone
        for start in numbers[::9]:
            late = [publisher.publish(message(start + n), deadline=timedelta(milliseconds=1)) for n in range(9)]
            answers = await asyncio.gather(*late, return_exceptions=True)
            assert [type(answer) for answer in answers] == [Unconfirmed] * 9
        del late, answers
        gc.collect()
        messages = [item for item in gc.get_objects() if type(item) is Message]  # isinstance evaluates lazy objects
        kept = {item.id for item in messages} & set(map(str, numbers))
        assert len(kept) <= 9, "only the last round may remain"
        assert not asyncio.ensure_future(slow).done()


@pytest.mark.usefixtures("virtual_time")
async def test_callers_that_yield_between_messages_still_share_batches() -> None:
    """Messages that are published while a batch is being confirmed join the next batch."""
    backend = Backend(confirmed)
    publisher = ConfirmingPublisher(backend)

    async def keep_publishing(caller: int) -> None:
        for number in range(10):
            await publisher.publish(message(caller * 10 + number), deadline=DEADLINE)
            for _ in range(caller % 6):
                await asyncio.sleep(0)

    async with running(publisher), anyio.create_task_group() as callers:
        for caller in range(32):
            callers.start_soon(keep_publishing, caller)

    assert len(backend.batches) == 10


@pytest.mark.usefixtures("virtual_time")
async def test_a_message_that_is_being_resent_at_its_deadline_is_unconfirmed() -> None:
    """P2: it had a transient rejection, and another message of its batch has a later deadline."""
    stored = list[str]()

    def late(batch: Sequence[Message]) -> Sequence[Outcome]:
        if len(backend.batches) == 1:
            return [Rejection(sent.id, RejectionReason.UNAVAILABLE, "too few replicas") for sent in batch]
        stored.extend(sent.id for sent in batch)
        return confirmed(batch)

    backend = Slow(late)
    publisher = ConfirmingPublisher(backend)
    async with running(publisher):
        short = asyncio.ensure_future(publisher.publish(message(1), deadline=timedelta(seconds=0.3)))
        long = asyncio.ensure_future(publisher.publish(message(2), deadline=DEADLINE))
        with pytest.raises(Unconfirmed):
            await short
        await long

    assert stored == ["1", "2"]


class Slow(Backend):
    """Takes half a second for each batch but the first."""

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        if self.batches:
            await anyio.sleep(0.5)
        return await super().send(batch, deadline=deadline, chained=chained)


@pytest.mark.usefixtures("virtual_time")
async def test_a_message_stays_unconfirmed_after_a_backend_error_despite_a_later_rejection() -> None:
    """P2"""

    def raise_then_reject(batch: Sequence[Message]) -> Sequence[Outcome]:
        if len(backend.batches) == 1:
            raise ValueError("after it was stored")
        return [Rejection(sent.id, RejectionReason.REFUSED, "permission revoked") for sent in batch]

    backend = Backend(raise_then_reject)
    publisher = ConfirmingPublisher(backend)
    async with running(publisher):
        answers = await asyncio.gather(
            *(publisher.publish(message(number), deadline=DEADLINE) for number in range(2)), return_exceptions=True
        )

    assert [type(answer) for answer in answers] == [Unconfirmed, Unconfirmed]


@pytest.mark.usefixtures("virtual_time")
async def test_closing_returns_as_soon_as_no_caller_is_waiting() -> None:
    """P7: the publisher is stopped while it is closed, and a caller waits for room."""
    publisher = ConfirmingPublisher(Silent(), max_messages=1)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(publisher.run)
        callers = [asyncio.ensure_future(publisher.publish(message(number), deadline=DEADLINE)) for number in range(2)]
        await anyio.sleep(0.02)
        closing = asyncio.create_task(publisher.drain(timedelta(seconds=60)))
        await anyio.sleep(0.02)
        tasks.cancel_scope.cancel()

    with anyio.fail_after(1):
        await closing
    answers = await asyncio.gather(*callers, return_exceptions=True)
    assert [type(answer) for answer in answers] == [Unconfirmed, Unconfirmed]


@pytest.mark.usefixtures("virtual_time")
async def test_closing_does_not_list_the_message_of_a_cancelled_caller() -> None:
    """P7"""
    publisher = ConfirmingPublisher(Silent())
    async with running(publisher):
        cancelled, waiting = (
            asyncio.ensure_future(publisher.publish(message(number), deadline=DEADLINE)) for number in range(2)
        )
        await anyio.sleep(0.02)
        cancelled.cancel()
        assert await publisher.drain(timedelta(0)) == ["1"]
        with pytest.raises(Unconfirmed):
            await waiting


async def test_threads_publish_from_event_loops_of_their_own() -> None:
    """P2: each thread gets its own outcome, and the application's loop keeps running."""

    def judge(batch: Sequence[Message]) -> Sequence[Outcome]:
        invalid = RejectionReason.INVALID
        return [Rejection(sent.id, invalid, "odd") if int(sent.id) % 2 else Confirmation(sent.id) for sent in batch]

    async def publish(number: int) -> Confirmation:
        return await publisher.publish(message(number), deadline=REAL_DEADLINE)

    publisher = ConfirmingPublisher(Backend(judge))
    async with running(publisher):
        await publish(0)
        assert (await asyncio.to_thread(asyncio.run, publish(2))).message_id == "2"
        with pytest.raises(InvalidMessage, match="odd"):
            await asyncio.to_thread(asyncio.run, publish(3))
        assert (await publish(4)).message_id == "4"


async def test_a_thread_that_blocks_the_loop_of_the_publisher_gets_an_error_at_its_deadline() -> None:
    async def publish() -> None:
        with pytest.raises(Unconfirmed, match="the event loop that opened the application is blocked or stopped"):
            await publisher.publish(message(1), deadline=timedelta(milliseconds=10))

    publisher = ConfirmingPublisher(Backend(confirmed))
    async with running(publisher):
        await publisher.publish(message(0), deadline=REAL_DEADLINE)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(asyncio.run, publish()).result()  # blocks this loop
        assert (await publisher.publish(message(2), deadline=REAL_DEADLINE)).message_id == "2"
