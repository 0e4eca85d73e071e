"""Durability faults: in declaring and auditing topics, and in retention."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import ClassVar

from reliamq.spi import Finding, Message, TopicSpec
from reliamq.testing.faults.fault import Fault, PassingStorage, breaks, dropping

__all__ = ["FAULTS"]


class _DifferencesHidden(PassingStorage):
    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        await self.inner.declare(topics)
        return []


class _AuditBlind(PassingStorage):
    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return []


class _DurabilityIgnored(PassingStorage):
    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return [finding for finding in await self.inner.audit(topics) if finding.setting != "durability"]


class _GroupsStartLate(PassingStorage):
    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        late = [
            replace(topic, groups=tuple(replace(group, start="latest") for group in topic.groups)) for topic in topics
        ]
        return await self.inner.declare(late)


class _RetentionRecorded(PassingStorage):
    retentions: ClassVar[dict[str, timedelta]] = {}

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        self.retentions.update({topic.name: topic.retention for topic in topics})
        return await self.inner.declare(topics)


def _is_outdated(message: Message) -> bool:
    return datetime.now(UTC) - message.time > _RetentionRecorded.retentions[message.topic]


FAULTS: dict[str, Fault] = {
    "differences hidden": Fault(breaks("S1"), storage=_DifferencesHidden),
    "audit blind": Fault(breaks("S2", "S3"), storage=_AuditBlind),
    "durability ignored": Fault(breaks("S3"), storage=_DurabilityIgnored),
    "groups start late": Fault(breaks("C9"), storage=_GroupsStartLate),
    "unfinished removed": Fault(breaks("C9"), storage=_RetentionRecorded, subscription=dropping(_is_outdated)),
}
