"""The sender of repairs, replays, backfills and renames, under random delays, failures, pauses and cancellations."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from random import Random

import pytest

from reliamq.runtime import ordered_sender
from reliamq.runtime.ordered_sender import ordering_key, send_in_order
from reliamq.spi import Message, Rejected, Unconfirmed
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

SEEDS = 300
MAX_IN_FLIGHT = 4


def message_of(number: int, topic: str, key: bytes | None) -> Message:
    return Message(topic, b"", str(number), "Order", "shop", datetime.now(UTC), key)


class Trial:
    """One call of the sender. Delays are iterations of the event loop, so a seed always gives the same run."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.failure_rate = self.random.choice([0.0, 0.05, 0.3])
        self.messages = [
            message_of(number, self.random.choice("xy"), self.random.choice([None, b"", b"a", b"b"]))
            for number in range(self.random.randrange(30))
        ]

        self.started: list[str] = []
        self.in_flight: set[str] = set()
        self.confirmed: set[str] = set()
        self.errors: list[Exception] = []
        self.is_cancelled = False
        self.violations: list[str] = []

    def expect(self, condition: object, violation: str) -> None:
        if not condition:  # the sender would take an AssertionError for a failed send
            self.violations.append(violation)

    async def send(self, message: Message) -> None:
        earlier = self.messages[: int(message.id)]
        same_key = {other.id for other in earlier if (other.topic, other.key) == (message.topic, message.key)}
        self.expect(message.key is None or same_key <= self.confirmed, "overtook an unconfirmed message")
        self.expect(message.id not in self.started, "sent twice")
        self.expect(not self.errors, "sent after an error")
        self.expect(not self.is_cancelled, "sent after the cancellation")
        self.expect(len(self.in_flight) < MAX_IN_FLIGHT, "too many in flight")

        self.started.append(message.id)
        self.in_flight.add(message.id)
        try:
            for _ in range(self.random.randrange(5)):
                await asyncio.sleep(0)
        finally:
            self.in_flight.remove(message.id)

        if self.random.random() < self.failure_rate:
            error_class = self.random.choice([Rejected, Unconfirmed, RuntimeError])
            self.errors.append(error_class(message.topic, message.id, "a failure"))
            raise self.errors[-1]
        self.confirmed.add(message.id)

    async def run(self) -> str:
        """Return how the call has ended."""
        may_send = asyncio.Event()
        sending = asyncio.create_task(send_in_order(self.send, self.messages, key=ordering_key, may_send=may_send))
        while not sending.done():
            await asyncio.sleep(0)
            self.random.choice([may_send.set, may_send.clear])()
            if self.random.random() < 0.02:
                self.is_cancelled |= sending.cancel()

        self.expect(not self.in_flight, "a send outlived the call")
        self.expect(sending.cancelled() == self.is_cancelled, "the cancellation was lost")
        if sending.cancelled():
            return "cancelled"

        self.expect(len(self.started) == len(self.confirmed) + len(self.errors), "a send was left in doubt")
        self.expect(sending.exception() is next(iter(self.errors), None), "the first error was not raised")
        self.expect(self.errors or len(self.confirmed) == len(self.messages), "a message was not sent")
        return "failed" if self.errors else "completed"


async def test_each_key_stays_in_order_under_failures_and_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordered_sender, "MAX_IN_FLIGHT", MAX_IN_FLIGHT)
    endings = set()

    for seed in range(SEEDS):
        trial = Trial(seed)
        endings.add(await trial.run())
        assert not trial.violations, f"seed {seed}"

    assert endings == {"completed", "failed", "cancelled"}


async def test_only_messages_with_the_same_topic_and_key_wait_for_each_other() -> None:
    keys = [("x", b"a"), ("x", b"a"), ("x", b"b"), ("y", b"a"), ("x", None), ("x", None)]
    messages = [message_of(number, topic, key) for number, (topic, key) in enumerate(keys)]
    started: list[str] = []
    confirmed = asyncio.Event()

    async def send(message: Message) -> None:
        started.append(message.id)
        await confirmed.wait()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(send_in_order(send, messages, key=ordering_key))
        await eventually(lambda: started == ["0", "2", "3", "4", "5"])
        confirmed.set()
