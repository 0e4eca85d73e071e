"""A backend wrapper that reports all traffic between an application and its broker to the ledger.

On the broker, each topic gets a unique prefix, so a test never sees messages from another test or from a real
application.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta

from reliamq.parts.identity import qualified_id, version_of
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

__all__ = ["StagedBackend", "unique_prefix"]

SHORT_DELAYS = {False: timedelta(milliseconds=5), True: timedelta(milliseconds=100)}
"""The delay of a retry on the broker, by whether the broker is networked."""
PLACEHOLDER_GROUPS = (GroupSpec("others"),)
"""For a topic that only other applications consume. Without a group, its messages would be rejected (P3)."""


def unique_prefix() -> str:
    """Return a prefix for the topics of one test."""
    return f"test-{uuid.uuid4().hex[:12]}-"


class StagedBackend:
    """A `reliamq.spi.Backend` that wraps another.

    Attributes:
        letters: The dead-letter queue, which is kept in memory.
    """

    def __init__(self, real: Backend, ledger: Ledger, prefix: str | None = None) -> None:
        self._real = real
        self._ledger = ledger
        self._prefix = prefix or unique_prefix()
        self.name = real.name
        self.url = real.url
        self.letters = _DeadLetters()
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
    """Declares topics without durability requirements, so there is nothing to audit."""

    real: Storage
    prefix: str

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self.real.declare([self._staged(spec) for spec in topics])

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return ()

    def _staged(self, spec: TopicSpec) -> TopicSpec:
        groups = tuple(GroupSpec(group.name) for group in spec.groups) or PLACEHOLDER_GROUPS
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

        staged = [self._staged(message) for message in batch]
        outcomes = await self.real.send(staged, deadline=deadline, chained=chained)

        for message, outcome in zip(batch, outcomes, strict=True):
            self.ledger.sent(message, outcome)
        return outcomes

    def _staged(self, message: Message) -> Message:
        return replace(message, topic=self.prefix + message.topic)


@dataclass
class _DeadLetters:
    """Keeps dead letters in a list. On a real broker they would remain forever, mixed with those of other tests."""

    records: list[DeadLetterRecord] = field(default_factory=list)

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        replaced = {_identity(record) for record in records}
        self.records = [*(record for record in self.records if _identity(record) not in replaced), *records]
        return [Confirmation(record.message.id) for record in records]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        def matches(record: DeadLetterRecord) -> bool:
            pairs = zip(
                (topic, group, message_id), (record.message.topic, record.group, record.message.id), strict=True
            )
            return all(wanted in (None, actual) for wanted, actual in pairs)

        return [record for record in self.records if matches(record)][:limit]

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        before = len(self.records)
        removed = {version_of(record) for record in records}
        self.records = [record for record in self.records if version_of(record) not in removed]
        return before - len(self.records)


def _identity(record: DeadLetterRecord) -> tuple[str, str, str]:
    return record.message.topic, record.group, qualified_id(record.message)
