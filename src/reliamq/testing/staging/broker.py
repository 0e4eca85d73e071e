"""Stands between an application and its broker, and tells the ledger what passes.

On the broker each topic has a name that only this stage uses, so that a test meets no message of another test, and none
of a real application.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta

from reliamq.spi import (
    Backend,
    Confirmation,
    DeadLetterRecord,
    DeadLetters,
    Durability,
    Finding,
    GroupSpec,
    Message,
    Outcome,
    Publisher,
    Storage,
    Subscription,
    TopicSpec,
)
from reliamq.testing.staging.ledger import Ledger
from reliamq.testing.staging.subscription import StagedSubscription

__all__ = ["StagedBackend"]

SHORT_DELAYS = {False: timedelta(milliseconds=5), True: timedelta(milliseconds=100)}
"""How long a retry waits on the broker, by whether that is networked."""
OTHERS = (GroupSpec("others"),)
"""The group of a topic that only other applications read.  Without a group its messages would be rejected (P3)."""


class StagedBackend:
    """A `reliamq.spi.Backend` around another.  letters: the dead letters, which stay in this process."""

    def __init__(self, real: Backend, ledger: Ledger) -> None:
        self._real, self._ledger, self._prefix = real, ledger, f"test-{uuid.uuid4().hex[:12]}-"
        self.name, self.url, self.letters = real.name, real.url, _DeadLetters()
        self.capabilities = replace(real.capabilities, only_own_topics=True)

    @asynccontextmanager
    async def storage(self) -> AsyncIterator[Storage]:
        async with self._real.storage() as storage:
            yield _Storage(storage, self._prefix)

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        async with self._real.publisher() as publisher:
            yield _Publisher(publisher, self._prefix, self._ledger, publisher.gathering_rounds)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        async with self._real.subscription(self._prefix + topic, group, lease=lease) as real:
            yield StagedSubscription(real, topic, self._ledger, SHORT_DELAYS[self.capabilities.networked])

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetters]:
        yield self.letters


@dataclass
class _Storage:
    """Declares topics that need no durability, and so has nothing to audit."""

    real: Storage
    prefix: str

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self.real.declare([self._staged(spec) for spec in topics])

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return ()

    def _staged(self, spec: TopicSpec) -> TopicSpec:
        groups = tuple(GroupSpec(group.name) for group in spec.groups) or OTHERS
        return replace(spec, name=self.prefix + spec.name, groups=groups, durability=Durability.DEVELOPMENT)


@dataclass
class _Publisher:
    real: Publisher
    prefix: str
    ledger: Ledger
    gathering_rounds: int

    def route(self, message: Message) -> Hashable:
        return self.real.route(self._staged(message))

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        for message in batch:
            self.ledger.sending(message)
        outcomes = await self.real.send([self._staged(one) for one in batch], deadline=deadline, chained=chained)
        for message, outcome in zip(batch, outcomes, strict=True):
            self.ledger.sent(message, outcome)
        return outcomes

    def _staged(self, message: Message) -> Message:
        return replace(message, topic=self.prefix + message.topic)


@dataclass
class _DeadLetters:
    """Keeps dead letters in a list, because on a real broker they would stay for ever, among those of others."""

    records: list[DeadLetterRecord] = field(default_factory=list)

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        again = {_name_of(one) for one in records}
        self.records = [*(one for one in self.records if _name_of(one) not in again), *records]
        return [Confirmation(one.message.id) for one in records]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        def fits(record: DeadLetterRecord) -> bool:
            return all(
                one in (None, its) for one, its in zip((topic, group, message_id), _name_of(record), strict=True)
            )

        return [one for one in self.records if fits(one)][:limit]

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        before, self.records = len(self.records), [one for one in self.records if one not in records]
        return before - len(self.records)


def _name_of(record: DeadLetterRecord) -> tuple[str, str, str]:
    return record.message.topic, record.group, record.message.id
