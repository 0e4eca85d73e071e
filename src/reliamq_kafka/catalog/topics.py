"""Looks up what reliamq must know of a topic to write to it: its partitions, its size limit, and its groups."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from reliamq.runtime.tasks import end_tasks
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.groups import Groups
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import HEARD_SECONDS, Admin
from reliamq_kafka.wire.consumers import ANSWER_SECONDS

__all__ = ["OVERHEAD_BYTES", "KnownTopics", "TopicFacts"]

OVERHEAD_BYTES = 16 * 1024
"""How much a topic's limit is above that of its messages, for attributes and the headers of record and batch."""
KEPT_SECONDS = 60.0
"""Then partitions that somebody added are noticed, and keys move to other partitions.  So reliamq never adds any."""


@dataclass(frozen=True, slots=True)
class TopicFacts:
    """What a publisher must know of a topic.

    partitions: how many the topic has.  largest: the most bytes of a record batch.  groups: the declared groups.
    largest_message: the largest `reliamq.spi.Message.size` that fits into a batch.
    is_foreign: another program made the topic, so it has readers that reliamq does not know.
    """

    partitions: int
    largest: int
    groups: frozenset[str]
    is_foreign: bool = False
    largest_message: int = field(init=False)

    def __post_init__(self) -> None:
        overhead = 0 if self.is_foreign else OVERHEAD_BYTES  # a foreign limit may be smaller than the overhead
        # Computed once, because every message asks for it
        object.__setattr__(self, "largest_message", max(0, self.largest - overhead))

    def serves(self, group: str | None) -> bool:
        """Return whether a group would receive a message of the topic.  None: whether any group would."""
        return group in self.groups if group is not None else bool(self.groups) or self.is_foreign


class KnownTopics:
    """Looks up facts about topics.  Facts older than a minute are still returned while they are looked up again.

    foreign: the names of the topics that other programs made.
    """

    def __init__(self, admin: Admin, settings: KafkaSettings, foreign: Collection[str] = ()) -> None:
        self._admin, self._groups, self._foreign = admin, Groups(admin, settings), foreign
        self._known: dict[str, tuple[TopicFacts | None, float]] = {}  # with the monotonic time of the question
        self._asking: dict[str, tuple[asyncio.Task[TopicFacts | None], float]] = {}

    async def of(
        self, topic: str, *, group: str | None = None, since: float, deadline: float = inf
    ) -> TopicFacts | None:
        """Return the facts that are needed to publish a message to a topic, or None if the topic does not exist.

        group: the only group that the message is for; None: it is for all groups.
        since: a monotonic time.  If an older cached answer says that the topic or group is missing, ask Kafka again.
        Raises BrokerUnavailable, also when the deadline passes; KafkaError if the cluster refuses to answer.
        """
        facts, asked_at = self._known.get(topic, (None, -inf))
        if facts is not None and facts.serves(group):
            if time.monotonic() - asked_at > KEPT_SECONDS:
                self._ask(topic)  # for the next callers
            return facts
        if asked_at > since:
            return facts
        while True:
            asking, began = self._ask(topic)
            # Cancelled here: the next caller finds the answer
            await asyncio.wait({asking}, timeout=min(max(0.0, deadline - time.monotonic()), ANSWER_SECONDS))
            if not asking.done():
                raise self._admin.unavailable(f"topic '{topic}' cannot be looked up by the deadline")
            facts = asking.result()
            if began > since or (facts is not None and facts.serves(group)):
                return facts  # else a group may have been declared since the question

    async def preload(self, declarations: Declarations) -> Mapping[str, int]:
        """Return how many partitions each declared topic has, and add its groups to `declarations`.

        Raises:
            BrokerUnavailable: The cluster did not answer.
        """
        groups = await self._groups.all()
        counts = await self._admin.partition_counts(list({*groups, *self._foreign}))
        for topic in counts.keys() & groups.keys():
            declarations.add_groups(topic, (declared.group for declared in groups[topic]))
        return counts

    def _ask(self, topic: str) -> tuple[asyncio.Task[TopicFacts | None], float]:
        """Start a task that looks up a topic, if none is running.  Return the task, and when it began."""
        found = self._asking.get(topic)
        if found is not None:
            return found
        began = time.monotonic()
        asking = asyncio.create_task(self._answer(topic), name=f"looking up {topic}")
        asking.add_done_callback(lambda done: self._asked(topic, done, began))
        self._asking[topic] = asking, began
        return asking, began

    def _asked(self, topic: str, asking: asyncio.Task[TopicFacts | None], began: float) -> None:
        del self._asking[topic]
        if not asking.cancelled() and asking.exception() is None:  # else the old answer stays
            self._known[topic] = asking.result(), began

    async def _answer(self, topic: str) -> TopicFacts | None:
        groups = frozenset(each.group for each in await self._groups.of(topic))
        partitions = await self._admin.partitions(topic, patience=HEARD_SECONDS if groups else 0.0)
        if partitions is None:
            return None
        settings = await self._admin.topic_settings(topic)
        return TopicFacts(len(partitions), int(settings["max.message.bytes"]), groups, topic in self._foreign)

    async def aclose(self) -> None:
        """Cancel the look-ups that are under way."""
        await end_tasks({task for task, _ in self._asking.values()})
