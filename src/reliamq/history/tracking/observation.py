"""Observes what a broker still has for a consumer group: first its backlog, and then its dead letters.

A worker stores a dead letter before it acknowledges the message. In this order, a message that dies during the
observation is therefore seen at least once.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace

from reliamq.brokers.backlog import Backlog, BacklogReader, Collect, UnknownBacklog
from reliamq.history.context import HistoryContext
from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import Verdict, may_be_same_type
from reliamq.history.tracking.spool import DeadLetterIndex, IdSet, Spool
from reliamq.parts.paging import scan_of
from reliamq.runtime.errors import summarize_error
from reliamq.spi import BrokerUnavailable, ConfigurationError, DeadLetterRecord, ReliamqError

__all__ = ["BACKGROUND_SCAN_SECONDS", "Observation", "Observer"]

NOT_LISTED = UnknownBacklog("the backlog of an external topic is not listed", is_permanent=True)
SCAN_SECONDS = 600.0
"""The time limit for reading one long backlog. The messages that were not read by then are unknown."""
BACKGROUND_SCAN_SECONDS = 20.0
LOOKUP_SCAN_SECONDS = 3.0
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
    backlog: Backlog | UnknownBacklog
    dead: Mapping[str, Verdict]


class _SpooledIds:
    """The parts of an observation that can be too large for memory: the dead letters, and a long backlog."""

    def __init__(self, spool: Spool) -> None:
        self.dead = DeadLetterIndex(spool)
        self._pending = IdSet(spool)
        self._retrying = IdSet(spool)

    def add_pending(self, message_id: str, is_retrying: bool) -> None:
        self._pending.add(message_id)
        if is_retrying:
            self._retrying.add(message_id)

    def find_pending(self, ids: Sequence[str]) -> Mapping[str, bool]:
        """Return those of `ids` that are pending, and whether each is being retried."""
        retrying = self._retrying.intersection(ids)
        return {message_id: message_id in retrying for message_id in self._pending.intersection(ids)}


class Observer:
    """Observes groups. With a spool, it asks the broker once for each group and round, and reuses the answer.

    Attributes:
        problems: What could not be read.
        scan_limit: For how many seconds one long backlog is read.
        scanned_seconds: The time that long backlogs have taken so far.
    """

    def __init__(self, context: HistoryContext, backlogs: BacklogReader, spool: Spool | None) -> None:
        self.problems: dict[str, None] = {}
        self.scan_limit = LOOKUP_SCAN_SECONDS if spool is None else SCAN_SECONDS
        self.scanned_seconds = 0.0
        self._listed_seconds = 0.0
        self._context = context
        self._backlogs = backlogs
        self._spool = spool
        self._outages: dict[str, UnknownBacklog] = {}  # by the broker's URL
        self._unlisted: set[tuple[str, str]] = set()
        self._spooled: dict[tuple[str, str, int], tuple[Observation, _SpooledIds]] = {}

    def is_unlisted(self, topic: str, group: str) -> bool:
        """Return whether the broker could not list a group's backlog when it was observed."""
        return (topic, group) in self._unlisted

    @property
    def has_counted_backlogs(self) -> bool:
        """Whether the length of a backlog is known, but not its messages."""
        return any(self.max_unlisted(topic, group) for topic, group in self._unlisted)

    def max_unlisted(self, topic: str, group: str) -> int | None:
        """Return how many messages a group's backlog had at most beyond the listed ones, or None if that is unknown."""
        backlogs = [observation.backlog for key, (observation, _) in self._spooled.items() if key[:2] == (topic, group)]
        bounds = [None if isinstance(backlog, UnknownBacklog) else backlog.max_unlisted for backlog in backlogs]
        known = [bound for bound in bounds if bound is not None]
        return max(known) if known and known == bounds else None

    def working_time(self) -> float:
        """Return a monotonic time that leaves out long backlogs, and the observations that later checks reuse."""
        return time.monotonic() - self.scanned_seconds - self._listed_seconds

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
            started_at = self.working_time()
            self._spooled[key] = await self._observe_group(topic, group, self._spool)
            self._listed_seconds += self.working_time() - started_at

        observation, spooled = self._spooled[key]
        found = spooled.dead.find(message_type, ids)
        return replace(
            observation,
            backlog=_with_scanned(observation.backlog, spooled.find_pending(ids)),
            dead={id_: Verdict(GroupState.DEAD, died_at) for id_, died_at in found.items()},
        )

    async def _observe_group(self, topic: str, group: str, spool: Spool) -> tuple[Observation, _SpooledIds]:
        spooled = _SpooledIds(spool)
        started_at = time.monotonic()
        backlog = await self._read_backlog(topic, group, spooled.add_pending)

        try:
            async with aclosing(self._dead_letters(topic, group, None)) as pages:
                async for page in pages:
                    spooled.dead.extend(page)
        except (ReliamqError, OSError) as error:
            backlog = self._without_dead_letters(backlog, topic, error)

        return Observation(started_at, time.monotonic(), backlog, {}), spooled

    async def _observe_messages(self, topic: str, group: str, message_type: str, ids: Sequence[str]) -> Observation:
        wanted = set(ids)
        scanned: dict[str, bool] = {}

        def collect(message_id: str, is_retrying: bool) -> None:
            if message_id in wanted:
                scanned[message_id] = is_retrying or scanned.get(message_id, False)

        started_at = time.monotonic()
        backlog = _with_scanned(await self._read_backlog(topic, group, collect), scanned)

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
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        # The topic's own backend, because the store of several brokers skips one that is unavailable
        async with self._context.brokers.backend_for(topic).dead_letters() as store:
            if ids is not None:
                for message_id in ids:
                    yield await store.find(topic=topic, group=group, message_id=message_id)
                return

            async with aclosing(scan_of(store, topic, group)) as pages:
                async for page in pages:
                    yield page

    async def _read_backlog(self, topic: str, group: str, collect: Collect) -> Backlog | UnknownBacklog:
        """Return a group's backlog. The ids of a long one go to `collect` instead."""
        spec = self._context.spec_of(topic)
        if spec is not None and spec.foreign is not None:  # no verdict depends on it, so it is not a problem
            return NOT_LISTED

        backlog = (await self._backlogs.read([(topic, group)]))[topic, group]
        if isinstance(backlog, Backlog) and not backlog.is_listed and self._backlogs.can_scan(topic):
            started_at = time.monotonic()
            backlog = await self._backlogs.scan(topic, group, collect, self.scan_limit)
            self.scanned_seconds += time.monotonic() - started_at

        if isinstance(backlog, Backlog):
            if backlog.unlisted:
                self._unlisted.add((topic, group))
            return backlog

        return replace(backlog, reason=self._report(f"topic '{topic}': {backlog.reason}"))

    def _without_dead_letters(self, backlog: Backlog | UnknownBacklog, topic: str, error: Exception) -> UnknownBacklog:
        # An unknown backlog most likely has the same cause, which was reported
        if isinstance(backlog, Backlog) or backlog == NOT_LISTED:
            problem = f"topic '{topic}': the dead letters cannot be read: {summarize_error(error)}"
            backlog = UnknownBacklog(self._report(problem))

        if isinstance(error, BrokerUnavailable):
            self._outages[self._context.brokers.backend_for(topic).url] = backlog
        return replace(backlog, is_permanent=True) if isinstance(error, ConfigurationError) else backlog

    def _report(self, problem: str) -> str:
        self.problems[problem] = None
        return problem


def _with_scanned(backlog: Backlog | UnknownBacklog, scanned: Mapping[str, bool]) -> Backlog | UnknownBacklog:
    """Return a long backlog with the ids that its scan has found, each with whether it is being retried."""
    if isinstance(backlog, UnknownBacklog) or not scanned:
        return backlog

    retrying = frozenset(message_id for message_id, is_retrying in scanned.items() if is_retrying)
    return replace(backlog, pending_ids=frozenset(scanned), retrying_ids=retrying)
