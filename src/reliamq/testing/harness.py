"""Gives each conformance test its own topic, and helpers to publish, receive and settle messages.

The UUID in the topic's name lets tests share a broker, and makes a test easy to find in the broker's logs. The helpers
never deduplicate or retry, because that would hide the defects that the tests look for.
"""

from __future__ import annotations

import signal
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest

from reliamq.spi import (
    Ack,
    Backend,
    Confirmation,
    Delivery,
    Durability,
    Finding,
    GroupSpec,
    Message,
    Outcome,
    Publisher,
    Settlement,
    Subscription,
    TopicSpec,
)

__all__ = ["LEASE", "PATIENCE", "MakeBackend", "Stage", "promise"]

MakeBackend = Callable[[], Backend]

LEASE = timedelta(seconds=0.6)
"""A short lease, for tests in which a lease expires."""
PATIENCE = timedelta(seconds=20)
"""The timeout for messages that must arrive."""
TIMEOUT_PER_MESSAGE = timedelta(seconds=0.05)
"""Added to the timeout for each message in a published batch."""
MOMENT = timedelta(seconds=0.25)
"""How long a test waits to confirm that no message arrives."""
HOUR = timedelta(hours=1)
NO_LIMIT = 1 << 30
MARKER = "promise(*numbers): the numbered promises that a test checks"


def promise[F: Callable[..., object]](*numbers: str) -> Callable[[F], F]:
    """Mark an async test with the promises that it checks, such as `C4`, and run it on the event loop."""
    config = getattr(pytest.mark, "_config", None)  # without the plugin, pytest has no public access to its settings
    if config and MARKER not in config.getini("markers"):
        config.addinivalue_line("markers", MARKER)

    def mark(test: F) -> F:
        for marker in (pytest.mark.promise(*numbers), pytest.mark.anyio):
            test = marker(test)
        return test

    return mark


@dataclass
class Stage:
    """One topic on one broker, with helpers for a conformance test.

    Attributes:
        make_backend: Returns a new backend object for the same broker.
        topic: The topic's name, unique by default.
        url: The URL with which other processes connect to the broker. Defaults to the backend's URL.
    """

    make_backend: MakeBackend
    topic: str = field(default_factory=lambda: f"conformance-{uuid.uuid4()}")
    url: str = ""

    def __post_init__(self) -> None:
        self.backend = self.make_backend()
        self.url = self.url or self.backend.url

    def require(self, capability: str) -> None:
        """Skip the test unless the backend has a capability, given as the name of a field of `Capabilities`."""
        if not getattr(self.backend.capabilities, capability):
            pytest.skip(f"{self.backend.name} has no capability '{capability}'")

    def message(self, body: bytes = b"{}", **fields: Any) -> Message:
        """Create a message for the topic without publishing it. `fields` are passed to `Message`."""
        values: dict[str, Any] = {"topic": self.topic, "id": str(uuid.uuid4()), "type": "Thing"}
        values |= {"source": "conformance", "time": datetime.now(UTC)} | fields
        return Message(body=body, **values)

    def numbered(self, count: int, *, key: bytes | None = None) -> list[Message]:
        """Create `count` messages with the same key and the bodies 0, 1, 2 and so on."""
        return [self.message(str(number).encode(), key=key) for number in range(count)]

    async def declare(self, *groups: str | GroupSpec, **fields: Any) -> Sequence[Finding]:
        """Declare the topic.

        Args:
            *groups: The consumer groups. Defaults to one group named `g`.
            **fields: Passed to `TopicSpec`.

        Returns:
            A finding for each resource that already exists on the broker with different settings.
        """
        async with self.backend.storage() as storage:
            return await storage.declare([self.spec(*groups, **fields)])

    def spec(self, *groups: str | GroupSpec, **fields: Any) -> TopicSpec:
        """Return the specification that `declare` uses for the same arguments."""
        named = tuple(group if isinstance(group, GroupSpec) else GroupSpec(group) for group in groups or ("g",))
        values: dict[str, Any] = {"durability": min(self.backend.capabilities.durability, Durability.REPLICATED)}
        return TopicSpec(self.topic, named, **(values | fields))

    async def send(
        self, *messages: Message, within: timedelta | None = None, chained: bool = False
    ) -> Sequence[Outcome]:
        """Send one batch, and return its outcomes.

        Args:
            *messages: The batch.
            within: The timeout. Defaults to 20 seconds.
            chained: If a message fails, do not store later messages with the same key.
        """
        deadline = time.monotonic() + (PATIENCE if within is None else within).total_seconds()
        async with self.backend.publisher() as publisher:
            return await publisher.send(messages, deadline=deadline, chained=chained)

    async def publish(self, *messages: Message) -> None:
        """Send one batch, and fail the test unless every message is confirmed."""
        # A broker may store the messages of one key sequentially, with a disk flush for each.
        outcomes = await self.send(*messages, within=PATIENCE + len(messages) * TIMEOUT_PER_MESSAGE)
        assert [type(outcome) for outcome in outcomes] == [Confirmation] * len(messages), outcomes

    async def _publish_with(self, publisher: Publisher, message: Message) -> None:
        """Send a message with a publisher that stays open, as an application's does, and require its confirmation."""
        (outcome,) = await publisher.send([message], deadline=time.monotonic() + PATIENCE.total_seconds())
        assert isinstance(outcome, Confirmation), outcome

    async def publish_by_a_process_that_is_killed(self, count: int) -> None:
        """Send `count` messages with one key from another process, which is killed as soon as they are confirmed."""
        await self._run_until_killed(str(count))

    async def consume_by_a_process_that_is_killed(self, *orders: bytes) -> None:
        """Publish a message for each instruction of `reliamq.testing.process.consume`, and run it in a new process."""
        self.require("shared_between_processes")
        self.require("survives_restart")
        await self.declare()
        await self.publish(*[self.message(order, key=b"other" if order == b"wait" else b"k") for order in orders])
        await self._run_until_killed(str(len(orders)), "consume")

    async def _run_until_killed(self, *arguments: str) -> None:
        command = [sys.executable, "-m", "reliamq.testing.process", self.topic, *arguments]
        process = await anyio.run_process(command, input=self.url.encode(), check=False)
        assert process.returncode == -signal.SIGKILL, process.stderr.decode()

    async def handle(self, count: int, group: str = "g") -> list[Delivery]:
        """Receive and acknowledge `count` deliveries with a new consumer, and return them."""
        async with self.member(group) as member:
            return await member.handle(count)

    async def drain(self, member: Member) -> list[Delivery]:
        """Publish a sentinel with the key `k`, acknowledge everything up to it, and return the earlier deliveries."""
        last = self.message(key=b"k")
        await self.publish(last)

        received = await member.handle(1)
        while received[-1].message.id != last.id:
            received += await member.handle(1)
        return received[:-1]

    @asynccontextmanager
    async def member(self, group: str = "g", *, lease: timedelta = timedelta(seconds=30)) -> AsyncIterator[Member]:
        """Join a group as a new consumer for the duration of the block. `lease` applies to each delivery."""
        async with self.make_backend().subscription(self.topic, group, lease=lease) as subscription:
            yield Member(subscription)

    @asynccontextmanager
    async def member_for(self, *messages: Message, lease: timedelta = timedelta(seconds=30)) -> AsyncIterator[Member]:
        """Declare the topic, publish messages, and join the group. `lease` applies to each delivery."""
        await self.declare()
        await self.publish(*messages)
        async with self.member(lease=lease) as member:
            yield member

    @asynccontextmanager
    async def abandoned_member(self, group: str = "g", *, lease: timedelta = LEASE) -> AsyncIterator[Member]:
        """Join a group with a short lease, which the test lets expire to simulate a crashed process."""
        async with self.member(group, lease=lease) as member:
            yield member


@dataclass
class Member:
    """One consumer of a group, with helpers to receive and settle messages."""

    subscription: Subscription

    async def take(self, count: int, *, limit: int | None = None, acknowledge: bool = False) -> list[Delivery]:
        """Receive exactly `count` deliveries, and fail the test if fewer arrive.

        Args:
            count: The number of deliveries.
            limit: The limit for each call of `receive`. Defaults to the number still missing.
            acknowledge: Whether to acknowledge each delivery on arrival. Otherwise none is settled.
        """
        taken: list[Delivery] = []
        with anyio.move_on_after(PATIENCE.total_seconds()):
            while len(taken) < count:
                received = await self.receive(limit or count - len(taken))
                if acknowledge:
                    await self.settle(*map(Ack, received))
                taken += received
        assert len(taken) == count, f"{len(taken)} of {count} deliveries arrived: {bodies(taken)!s:.500}"
        return taken

    async def receive(self, limit: int = 100, *, wait: timedelta = timedelta(seconds=1)) -> Sequence[Delivery]:
        """Receive up to `limit` deliveries in one call, waiting up to `wait` for the first."""
        return await self.subscription.receive(limit, max_bytes=NO_LIMIT, wait=wait)

    async def nothing_comes(self, *, during: timedelta = MOMENT) -> None:
        """Fail the test if a message is delivered within the time `during`."""
        received = await self.receive(wait=during)
        assert not received, f"unexpected: {bodies(received)}"

    async def handle(self, count: int) -> list[Delivery]:
        """Receive and acknowledge `count` deliveries, and fail the test if fewer arrive."""
        return await self.take(count, acknowledge=True)

    async def settle(self, *settlements: Settlement) -> Sequence[Settlement]:
        """Settle deliveries, and return the settlements that were late because the lease was lost."""
        return await self.subscription.settle(settlements)


def bodies(deliveries: Sequence[Delivery]) -> list[bytes]:
    """Return the bodies of the messages, in the order of delivery."""
    return [delivery.message.body for delivery in deliveries]


def for_group(message: Message, group: str) -> Message:
    """Return a copy of the message that only one group receives, like a replayed dead letter."""
    return replace(message, only_group=group)
