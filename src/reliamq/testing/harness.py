"""Gives each test of a backend its own topic, and short methods to publish, receive and settle messages.

A UUID in the topic's name lets tests share a broker, and lets one grep follow a test through its logs.  Nothing here
removes duplicates or repeats a publish, because that would hide what a test looks for.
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
from typing import Any, TypeVar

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
    Settlement,
    Subscription,
    TopicSpec,
)

__all__ = ["LEASE", "PATIENCE", "MakeBackend", "Stage", "promise"]

MakeBackend = Callable[[], Backend]
F = TypeVar("F", bound=Callable[..., object])

LEASE = timedelta(seconds=0.6)
"""A short lease, for tests in which a lease runs out."""
PATIENCE = timedelta(seconds=20)
"""How long a test waits for messages that must come."""
FOR_EACH = timedelta(seconds=0.05)
"""How much longer a test waits for each message that it publishes."""
MOMENT = timedelta(seconds=0.25)
"""How long a test waits to see that no message comes."""
HOUR = timedelta(hours=1)
NO_LIMIT = 1 << 30
MARKER = "promise(*numbers): the numbered promises that a test checks"


def promise(*numbers: str) -> Callable[[F], F]:
    """Mark an async test with the promises that it checks, such as `C4`, and run it on the event loop."""
    config = getattr(pytest.mark, "_config", None)  # without the plugin, pytest offers no public way to its settings
    if config and MARKER not in config.getini("markers"):
        config.addinivalue_line("markers", MARKER)

    def mark(test: F) -> F:
        for marker in (pytest.mark.promise(*numbers), pytest.mark.anyio):
            test = marker(test)
        return test

    return mark


@dataclass
class Stage:
    """Gives a test one topic on one broker, and methods to use this topic.

    make_backend: returns a new backend object for the same broker.
    url: by which other processes connect to the broker; empty: the URL of the backend object.
    """

    make_backend: MakeBackend
    topic: str = field(default_factory=lambda: f"conformance-{uuid.uuid4()}")
    url: str = ""

    def __post_init__(self) -> None:
        self.backend = self.make_backend()
        self.url = self.url or self.backend.url

    def require(self, capability: str) -> None:
        """Skip the test if the backend lacks a capability.  capability: the name of a field of `Capabilities`."""
        if not getattr(self.backend.capabilities, capability):
            pytest.skip(f"{self.backend.name} has no capability '{capability}'")

    def message(self, body: bytes = b"{}", **fields: Any) -> Message:
        """Return a new message for the topic, without publishing it.  fields: more fields of `Message`."""
        values: dict[str, Any] = {"topic": self.topic, "id": str(uuid.uuid4()), "type": "Thing"}
        values |= {"source": "conformance", "time": datetime.now(UTC)} | fields
        return Message(body=body, **values)

    def numbered(self, count: int, *, key: bytes | None = None) -> list[Message]:
        """Return `count` new messages with the bodies 0, 1, 2 and so on.  key: the key of all of them."""
        return [self.message(str(number).encode(), key=key) for number in range(count)]

    async def declare(self, *groups: str | GroupSpec, **fields: Any) -> Sequence[Finding]:
        """Declare the topic with these groups (`g` if none is given).  fields: more fields of `TopicSpec`.

        Returns a finding for each thing that already exists on the broker with other settings.
        """
        async with self.backend.storage() as storage:
            return await storage.declare([self.spec(*groups, **fields)])

    def spec(self, *groups: str | GroupSpec, **fields: Any) -> TopicSpec:
        """Return the description of the topic that `declare` would declare with the same arguments."""
        named = tuple(one if isinstance(one, GroupSpec) else GroupSpec(one) for one in groups or ("g",))
        values: dict[str, Any] = {"durability": min(self.backend.capabilities.durability, Durability.REPLICATED)}
        return TopicSpec(self.topic, named, **(values | fields))

    async def send(
        self, *messages: Message, within: timedelta | None = None, chained: bool = False
    ) -> Sequence[Outcome]:
        """Send one batch.  within: time limit; None: 20 s.  chained: if a message fails, store no more of its key."""
        deadline = time.monotonic() + (PATIENCE if within is None else within).total_seconds()
        async with self.backend.publisher() as publisher:
            return await publisher.send(messages, deadline=deadline, chained=chained)

    async def publish(self, *messages: Message) -> None:
        """Send one batch.  The test fails if a message is not confirmed."""
        # A broker may store the messages of one key one after another, each with a flush of its disks
        outcomes = await self.send(*messages, within=PATIENCE + len(messages) * FOR_EACH)
        assert [type(one) for one in outcomes] == [Confirmation] * len(messages), outcomes

    async def publish_by_a_process_that_is_killed(self, count: int) -> None:
        """Send `count` messages of one key from another process, which is killed as soon as they are confirmed."""
        await self._run_until_killed(str(count))

    async def consume_by_a_process_that_is_killed(self, *orders: bytes) -> None:
        """Publish a message for each order of `reliamq.testing.process.consume`, and let a process run that."""
        self.require("shared_between_processes")
        self.require("survives_restart")
        await self.declare()
        await self.publish(*[self.message(order, key=b"other" if order == b"wait" else b"k") for order in orders])
        await self._run_until_killed(str(len(orders)), "consume")

    async def _run_until_killed(self, *arguments: str) -> None:
        command = [sys.executable, "-m", "reliamq.testing.process", self.topic, *arguments]
        done = await anyio.run_process(command, input=self.url.encode(), check=False)
        assert done.returncode == -signal.SIGKILL, done.stderr.decode()

    async def handle(self, count: int, group: str = "g") -> list[Delivery]:
        """Let a new member of a group receive and acknowledge `count` deliveries, and return them."""
        async with self.member(group) as member:
            return await member.handle(count)

    async def drain(self, member: Member) -> list[Delivery]:
        """Publish a last message of the key `k`, let a member handle all up to it, and return the earlier ones."""
        await self.publish(last := self.message(key=b"k"))
        came = await member.handle(1)
        while came[-1].message.id != last.id:
            came += await member.handle(1)
        return came[:-1]

    @asynccontextmanager
    async def member(self, group: str = "g", *, lease: timedelta = timedelta(seconds=30)) -> AsyncIterator[Member]:
        """Join a group as a new member until the `with` block ends.  lease: how long it may keep a delivery."""
        async with self.make_backend().subscription(self.topic, group, lease=lease) as subscription:
            yield Member(subscription)

    @asynccontextmanager
    async def member_for(self, *messages: Message, lease: timedelta = timedelta(seconds=30)) -> AsyncIterator[Member]:
        """Declare the topic, publish messages, and join its group.  lease: how long the member may keep a delivery."""
        await self.declare()
        await self.publish(*messages)
        async with self.member(lease=lease) as member:
            yield member

    @asynccontextmanager
    async def abandoned_member(self, group: str = "g", *, lease: timedelta = LEASE) -> AsyncIterator[Member]:
        """Join a group, but let the short lease on each delivery run out, as if the process had died."""
        async with self.member(group, lease=lease) as member:
            yield member


@dataclass
class Member:
    """Receives and settles messages as one member of a group."""

    subscription: Subscription

    async def take(self, count: int, *, limit: int | None = None, acknowledge: bool = False) -> list[Delivery]:
        """Receive `count` deliveries, and settle none unless `acknowledge` is True.  Fails if too few come.

        limit: the most that one call of `receive` may bring; None: all that are missing.
        """
        taken: list[Delivery] = []
        with anyio.move_on_after(PATIENCE.total_seconds()):
            while len(taken) < count:
                came = await self.receive(limit or count - len(taken))
                if acknowledge:
                    await self.settle(*map(Ack, came))
                taken += came
        assert len(taken) == count, f"{len(taken)} of {count} deliveries came: {bodies(taken)!s:.500}"
        return taken

    async def receive(self, limit: int = 100, *, wait: timedelta = timedelta(seconds=1)) -> Sequence[Delivery]:
        """Receive once: up to `limit` deliveries.  wait: how long to wait for the first one."""
        return await self.subscription.receive(limit, max_bytes=NO_LIMIT, wait=wait)

    async def nothing_comes(self, *, during: timedelta = MOMENT) -> None:
        """Fail the test if a message is delivered within the time `during`."""
        came = await self.receive(wait=during)
        assert not came, f"unexpected: {bodies(came)}"

    async def handle(self, count: int) -> list[Delivery]:
        """Receive `count` deliveries, and acknowledge each as it comes.  Fails if too few come."""
        return await self.take(count, acknowledge=True)

    async def settle(self, *settlements: Settlement) -> Sequence[Settlement]:
        """Settle deliveries, and return the settlements that came after the lease was lost."""
        return await self.subscription.settle(settlements)


def bodies(deliveries: Sequence[Delivery]) -> list[bytes]:
    """Return the bodies of the messages, in the order of delivery."""
    return [delivery.message.body for delivery in deliveries]


def for_group(message: Message, group: str) -> Message:
    """Return a copy of the message that only one group receives, like a replayed dead letter."""
    return replace(message, only_group=group)
