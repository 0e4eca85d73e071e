"""Observes what a broker still has for a consumer group: first its backlog, and then its dead letters.

A worker stores a dead letter before it acknowledges the message. In this order, a message that dies during the
observation is therefore seen at least once.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace

from reliamq.history.backlog import Backlog, BacklogReader
from reliamq.history.context import HistoryContext
from reliamq.history.decision import Verdict, may_be_same_type
from reliamq.history.results import GroupState
from reliamq.history.spool import Spool
from reliamq.parts.paging import scan_of
from reliamq.runtime.errors import summarize_error
from reliamq.spi import BrokerUnavailable, DeadLetterRecord, ReliamqError

__all__ = ["Observation", "Observer"]

NOT_LISTED = "the backlog of an external topic is not listed"
MAX_FINDS = 3
"""The dead letters of more messages than this are found with one scan, because a broker may scan for each find."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of a group on the broker.

    Attributes:
        started_at: The local time before the first read.
        finished_at: The local time after the last read.
        backlog: The backlog, or the reason why it or the dead letters could not be read.
        dead: The verdicts of the messages that have a dead letter, by id.
    """

    started_at: float
    finished_at: float
    backlog: Backlog | str
    dead: Mapping[str, Verdict]


class Observer:
    """Observes groups. With a spool, it asks the broker once for each group and round, and reuses the answer.

    Attributes:
        problems: What could not be read.
    """

    def __init__(self, context: HistoryContext, backlogs: BacklogReader, spool: Spool | None) -> None:
        self.problems: dict[str, None] = {}
        self._context = context
        self._backlogs = backlogs
        self._spool = spool
        self._outages: dict[str, str] = {}  # by the broker's URL
        self._too_large: set[tuple[str, str]] = set()
        self._spooled: dict[tuple[str, str, int], tuple[Observation, int | None]] = {}

    def is_too_large(self, topic: str, group: str) -> bool:
        """Return whether the broker could not list a group's backlog when it was observed."""
        return (topic, group) in self._too_large

    async def observe(
        self, topic: str, group: str, message_type: str, ids: Sequence[str], round_number: int
    ) -> Observation:
        """Return an observation that includes the dead letters of `ids`. It follows those of earlier rounds."""
        key = (topic, group, round_number)
        outage = self._outages.get(self._context.brokers.backend_for(topic).url)
        if outage is not None and key not in self._spooled:  # otherwise each group would wait for its own timeout
            now = time.monotonic()
            return Observation(now, now, outage, {})
        if self._spool is None:
            return await self._observe_messages(topic, group, message_type, ids)

        if key not in self._spooled:
            self._spooled[key] = await self._observe_group(topic, group, self._spool)

        observation, number = self._spooled[key]
        if number is None:
            return observation

        found = self._spool.find_dead(number, message_type, ids)
        return replace(observation, dead={id_: Verdict(GroupState.DEAD, died_at) for id_, died_at in found.items()})

    async def _observe_group(self, topic: str, group: str, spool: Spool) -> tuple[Observation, int | None]:
        """Return the observation, and the number of the list with the group's dead letters if it has any."""
        started_at = time.monotonic()
        backlog = await self._read_backlog(topic, group)

        number = None
        try:
            async with aclosing(self._dead_letters(topic, group, None)) as pages:
                async for page in pages:
                    number = number or spool.new_list()
                    spool.add_dead(number, page)
        except (ReliamqError, OSError) as error:
            backlog = self._without_dead_letters(backlog, topic, error)

        return Observation(started_at, time.monotonic(), backlog, {}), number

    async def _observe_messages(self, topic: str, group: str, message_type: str, ids: Sequence[str]) -> Observation:
        started_at = time.monotonic()
        backlog = await self._read_backlog(topic, group)

        wanted = set(ids)
        records: list[DeadLetterRecord] = []
        try:
            async with aclosing(self._dead_letters(topic, group, ids if len(ids) <= MAX_FINDS else None)) as pages:
                async for page in pages:
                    records += [record for record in page if record.message.id in wanted]
        except (ReliamqError, OSError) as error:
            backlog = self._without_dead_letters(backlog, topic, error)

        dead = {
            record.message.id: Verdict(GroupState.DEAD, record.died_at.timestamp(), record.reason)
            for record in sorted(records, key=lambda record: record.died_at)
            if may_be_same_type(record.message.type, message_type)
        }
        return Observation(started_at, time.monotonic(), backlog, dead)

    async def _dead_letters(
        self, topic: str, group: str, ids: Sequence[str] | None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        # The topic's own backend, because the store of several brokers skips one that is unavailable
        async with self._context.brokers.backend_for(topic).dead_letters() as store:
            if ids is not None:
                for message_id in ids:
                    yield await store.find(topic=topic, group=group, message_id=message_id)
                return

            async with aclosing(scan_of(store, topic, group)) as pages:
                async for page in pages:
                    yield page

    async def _read_backlog(self, topic: str, group: str) -> Backlog | str:
        spec = self._context.spec_of(topic)
        if spec is not None and spec.foreign is not None:  # no verdict depends on it, so it is not a problem
            return NOT_LISTED

        backlog = (await self._backlogs.read([(topic, group)]))[topic, group]
        if isinstance(backlog, str):
            return self._report(f"topic '{topic}': {backlog}")

        if backlog.oldest_seconds:
            self._too_large.add((topic, group))
        return backlog

    def _without_dead_letters(self, backlog: Backlog | str, topic: str, error: Exception) -> str:
        if isinstance(backlog, str) and backlog != NOT_LISTED:  # most likely for the same reason, which was reported
            problem = backlog
        else:
            problem = self._report(f"topic '{topic}': the dead letters cannot be read: {summarize_error(error)}")

        if isinstance(error, BrokerUnavailable):
            self._outages[self._context.brokers.backend_for(topic).url] = problem
        return problem

    def _report(self, problem: str) -> str:
        self.problems[problem] = None
        return problem
