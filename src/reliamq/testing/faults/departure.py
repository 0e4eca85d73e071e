"""Publishing faults, and false claims about a broker's capabilities."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import ClassVar

import anyio

from reliamq.spi import (
    Confirmation,
    Durability,
    Finding,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
    TopicSpec,
)
from reliamq.testing.faults.fault import Fault, PassingPublisher, PassingStorage, breaks

__all__ = ["FAULTS"]


def _answering(change: Callable[[Sequence[Outcome]], Sequence[Outcome]]) -> type[PassingPublisher]:
    class Answering(PassingPublisher):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            return change(await self.inner.send(batch, deadline=deadline, chained=chained))

    return Answering


def _confirm(outcomes: Sequence[Outcome], reason: RejectionReason) -> Sequence[Outcome]:
    """Replace each rejection that has this reason with a confirmation."""
    return [
        Confirmation(outcome.message_id) if isinstance(outcome, Rejection) and outcome.reason is reason else outcome
        for outcome in outcomes
    ]


class _HeadersDropped(PassingPublisher):
    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        stripped = [replace(message, headers={}) for message in batch]
        return await self.inner.send(stripped, deadline=deadline, chained=chained)


class _MixedBatchesReversed(PassingPublisher):
    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        keys = {message.key for message in batch}
        step = -1 if len(keys) > 1 and None not in keys and len(batch) > len(keys) else 1
        return (await self.inner.send(batch[::step], deadline=deadline, chained=chained))[::step]


class _ChainsIgnored(PassingPublisher):
    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        return await self.inner.send(batch, deadline=deadline)


class _DeadlineIgnored(PassingPublisher):
    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        if deadline < time.monotonic() + 1:
            await anyio.sleep(30)
        return await self.inner.send(batch, deadline=time.monotonic() + 1, chained=chained)


class _RepeatedReplaysDropped(PassingPublisher):
    """Deduplicates replays by group and id, as a broker with a deduplication window would."""

    replayed: ClassVar[set[tuple[str, str]]] = set()

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        if all((message.only_group, message.id) in self.replayed for message in batch):
            return [Confirmation(message.id) for message in batch]

        self.replayed.update((message.only_group, message.id) for message in batch if message.only_group)
        return await self.inner.send(batch, deadline=deadline, chained=chained)


class _GroupsRecorded(PassingStorage):
    groups: ClassVar[set[tuple[str, str]]] = set()

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        self.groups.update((topic.name, group.name) for topic in topics for group in topic.groups)
        return await self.inner.declare(topics)


class _NewGroupsUnnoticed(PassingPublisher):
    """Sends a copy to each group that existed when the publisher was opened."""

    def __init__(self, publisher: Publisher) -> None:
        super().__init__(publisher)
        self._groups = set(_GroupsRecorded.groups)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        if self._groups == _GroupsRecorded.groups:
            return await self.inner.send(batch, deadline=deadline, chained=chained)

        for topic, group in self._groups:
            copies = [replace(message, only_group=group) for message in batch if message.topic == topic]
            await self.inner.send(copies, deadline=deadline, chained=chained)
        return [Confirmation(message.id) for message in batch]


FAULTS: dict[str, Fault] = {
    # An in-memory broker has none of these three capabilities.
    "claims to survive a restart": Fault(
        breaks("P1"), claims=lambda capabilities: replace(capabilities, survives_restart=True)
    ),
    "claims to be shared": Fault(
        breaks("P1"), claims=lambda capabilities: replace(capabilities, shared_between_processes=True)
    ),
    "claims the disk": Fault(
        breaks("P1"), claims=lambda capabilities: replace(capabilities, durability=Durability.FSYNCED)
    ),
    "outcomes reversed": Fault(
        breaks("P2", "P5"), publisher=_answering(lambda outcomes: outcomes[::-1] if len(outcomes) > 2 else outcomes)
    ),
    "unroutable confirmed": Fault(
        breaks("P3"),
        publisher=_answering(
            lambda outcomes: _confirm(outcomes, RejectionReason.UNROUTABLE) if len(outcomes) == 1 else outcomes
        ),
    ),
    "headers dropped": Fault(breaks("P4"), publisher=_HeadersDropped),
    # Consumers receive messages in the order in which the batch was stored.
    "mixed batches reversed": Fault(breaks("P5", "C3"), publisher=_MixedBatchesReversed),
    "chains ignored": Fault(breaks("P5"), publisher=_ChainsIgnored),
    # The test of outcomes in a batch uses a message that is too large.
    "too large confirmed": Fault(
        breaks("P2", "P5", "P6"), publisher=_answering(lambda outcomes: _confirm(outcomes, RejectionReason.TOO_LARGE))
    ),
    "deadline ignored": Fault(breaks("P6"), publisher=_DeadlineIgnored),
    "repeated replays dropped": Fault(breaks("C5"), publisher=_RepeatedReplaysDropped),
    "new groups unnoticed": Fault(breaks("C9"), publisher=_NewGroupsUnnoticed, storage=_GroupsRecorded),
}
