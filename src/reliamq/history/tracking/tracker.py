"""Collects the facts from which `decision` derives the state of messages in each consumer group.

A message moves while it is being checked: from the backlog to the inbox or to the dead letters, and from there back to
the backlog. The databases are therefore read after the broker, and a message is missing only if two rounds agree.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import NamedTuple

from reliamq.brokers.backlog import BacklogReader
from reliamq.brokers.groups import UncheckedGroup, describe_unchecked, list_groups, unlisted_groups
from reliamq.history.context import HistoryContext
from reliamq.history.results import GroupOutcome, GroupState
from reliamq.history.storage.sources import RemoteSource, Source, Sources, open_sources
from reliamq.history.tracking.decision import (
    MAYBE_PENDING,
    MISSING,
    NO_EVENTS,
    PENDING,
    PENDING_OR_LOST,
    UNLISTED_RETRIES,
    BrokerView,
    Expectation,
    MessageEvents,
    Sending,
    Verdict,
    decide,
    may_be_same_type,
    skipped,
    unknown,
)
from reliamq.history.tracking.deploys import Deploys, load_deploys
from reliamq.history.tracking.dropped_ids import find_dropped
from reliamq.history.tracking.groups import ELSEWHERE, Group, find_groups
from reliamq.history.tracking.observation import Observation, Observer
from reliamq.history.tracking.reader import EventRow, ServiceReader, summarize_events
from reliamq.history.tracking.retired import without_retired
from reliamq.history.tracking.reused_ids import DIVERGED, REVIEWED, SETTLE_SECONDS, find_diverged, is_reviewed
from reliamq.history.tracking.spool import Spool
from reliamq.parts.paging import pages_of
from reliamq.spi import GroupListing, Message
from reliamq.stores import Databases
from reliamq.stores.history_tables import Event, Evidence, Inbox

__all__ = ["NO_GROUP", "OTHER_GROUP", "PAGE", "Kind", "SentMessage", "Tracker", "divide_by_kind", "open_tracker"]

PAGE = 2000
"""The largest number of messages in one query."""
ROUNDS = 2
OTHER_GROUP = skipped("the message is addressed to another group")
NO_GROUP = unknown(
    "no group of the topic is known, so the broker may have lost it; add its consumers to the setting 'services'"
)
VANISHED = (
    "the broker does not have the group; start its service and add it to the setting 'services', or run "
    "'reliamq groups remove' if it is retired"
)
ONLY_COUNTED = "the broker only counts part of the backlog, which can hide a loss until the group has caught up"
BY_ABSENCE = (GroupState.MISSING, GroupState.SKIPPED, GroupState.UNKNOWN)
"""The states that rest on the absence of a record."""
MAY_BE_LOST = (MISSING, PENDING_OR_LOST, UNLISTED_RETRIES)
"""The verdicts from which a loss is concluded."""


@dataclass(frozen=True, slots=True)
class SentMessage:
    """A message that a broker has confirmed.

    Attributes:
        topic: The name of the topic.
        id: The id as the broker has it, so with the tenant's prefix.
        type: The message type.
        tenant: The application's tenant in whose chain the message is, or None.
        sent_at: Unix time on the publisher's database, or None if there is no sent row.
        only_group: The only group that receives the message, or None.
        service: The publisher's name in the setting `services`, or None for this application.
    """

    topic: str
    id: str
    type: str
    tenant: str | None
    sent_at: float | None
    only_group: str | None = None
    service: str | None = None


class Kind(NamedTuple):
    """What the messages that are checked together have in common. See `SentMessage` for the fields."""

    topic: str
    type: str
    tenant: str | None
    only_group: str | None
    service: str | None


def divide_by_kind(databases: Databases, messages: Sequence[Message]) -> Mapping[Kind, Sequence[int]]:
    """Divide messages from a broker into those that can be checked together, whichever group they are addressed to."""
    indexes = defaultdict[Kind, list[int]](list)
    for index, message in enumerate(messages):
        tenant = next(iter(databases.owners_of(message)), None)
        indexes[Kind(message.topic, message.type, tenant, None, None)].append(index)
    return indexes


@dataclass(slots=True)
class _Records:
    """What the databases have about some messages in one group, by message id.

    `handled_earlier` has the ids that were handled before their messages were sent. While such a message is in the
    backlog, no worker has compared it with the first one.
    """

    read_at: float
    handled: dict[str, Verdict] = field(default_factory=dict)
    handled_earlier: set[str] = field(default_factory=set)
    events: dict[str, MessageEvents] = field(default_factory=dict)


class Tracker:
    """Finds the state of messages in their consumer groups. Create it with `open_tracker`.

    It reads the groups and the clock of each database once, so it is meant for one lookup or one reconciliation. An
    error of the application's own database is raised. Other errors make states unknown, and appear in `gaps`.

    Attributes:
        context: The application.
        sources: The databases.
        observer: Reads the broker.
        spool: Holds long lists of messages until the tracker is closed. Its file is created on first use.
        created_at: The local time before its first read.
    """

    def __init__(self, context: HistoryContext, sources: Sources, observer: Observer, spool: Spool) -> None:
        self.context = context
        self.sources = sources
        self.observer = observer
        self.spool = spool
        self.created_at = time.monotonic()
        self._readers: dict[tuple[str | None, str | None], ServiceReader] = {}  # by service and tenant
        self._readers_by_tenant: dict[str | None, Sequence[ServiceReader]] = {}
        self._groups: dict[tuple[str | None, str], Sequence[Group]] = {}  # by tenant and topic
        self._listings: dict[str, GroupListing] = {}
        self._deploys: dict[str | None, Deploys] = {}  # by tenant
        self._expectations: dict[tuple[Group, Kind], Expectation] = {}
        self._main: ServiceReader | None = None

    @property
    def problems(self) -> Sequence[str]:
        """The servers that could not be read so far."""
        databases = [reader.problem for reader in self._readers.values() if reader.problem is not None]
        return [*databases, *self.observer.problems]

    @property
    def other_readers(self) -> Sequence[ServiceReader]:
        """The databases of other services that were requested so far."""
        return [reader for reader in self._readers.values() if reader.source.service is not None]

    @property
    def gaps(self) -> Sequence[str]:
        """What could not be read so far, and how to fix that."""
        lacking = [_describe_missing_tables(reader) for reader in self._readers.values() if reader.missing_tables]
        return [*self.problems, *lacking]

    async def outcomes(self, messages: Sequence[SentMessage]) -> Sequence[Sequence[GroupOutcome]]:
        """Return the state of each message in each group. Backlogs are read only if the databases leave doubt."""
        indexes_by_kind: dict[Kind, list[int]] = defaultdict(list)
        for index, message in enumerate(messages):
            kind = Kind(message.topic, message.type, message.tenant, message.only_group, message.service)
            indexes_by_kind[kind].append(index)

        outcomes: list[list[GroupOutcome]] = [[] for _ in messages]
        for kind, indexes in indexes_by_kind.items():
            for page in pages_of(indexes, PAGE):
                sendings = [await self._sending_of(messages[index]) for index in page]
                for group in await self.groups(kind.tenant, kind.topic):
                    for index, outcome in zip(page, await self._describe(group, kind, sendings), strict=True):
                        outcomes[index].append(outcome)
        return outcomes

    async def _sending_of(self, message: SentMessage) -> Sending:
        readers = await self.readers(message.tenant)
        publisher = next((reader for reader in readers if reader.source.service == message.service), None)
        if message.sent_at is None or publisher is None or publisher.problem is not None:
            return Sending(message.id, None)
        return Sending(message.id, message.sent_at - publisher.offset)

    async def _describe(self, group: Group, kind: Kind, sendings: Sequence[Sending]) -> Sequence[GroupOutcome]:
        verdicts = await self.verdicts(group, kind, sendings)
        events = await self._read_events(group, kind, [sending.id for sending in sendings])

        outcomes = []
        for sending, verdict in zip(sendings, verdicts, strict=True):
            at = None if verdict.at is None else datetime.fromtimestamp(verdict.at, UTC)
            failures = summarize_events(events.get(sending.id, ())).failures
            outcomes.append(GroupOutcome(group.name, group.service, verdict.state, at, verdict.detail, tuple(failures)))
        return outcomes

    # --- databases and groups --------------------------------------------------------------------------------------

    async def readers(self, tenant: str | None) -> Sequence[ServiceReader]:
        """Return the databases that concern a tenant's messages. The application's own, if any, comes first."""
        if tenant not in self._readers_by_tenant:
            has_own = tenant is not None or None in await self.sources.tenants()
            own = [await self.sources.own(tenant)] if has_own else []
            sources = [*own, *await self.sources.others(tenant)]
            self._readers_by_tenant[tenant] = [await self._reader_of(source) for source in sources]
        return self._readers_by_tenant[tenant]

    async def loss_readers(self, tenant: str | None) -> Sequence[ServiceReader]:
        """Return `readers`, and for a tenant also the main database, in which the losses of brokers are recorded."""
        readers = await self.readers(tenant)
        if tenant is None or self.context.settings.database is None:
            return readers

        main = await self._main_reader()
        if not main.offset:
            await main.read_clock()
        return [*readers, main]

    async def _reader_of(self, source: Source | RemoteSource) -> ServiceReader:
        key = (source.service, source.tenant)
        if key not in self._readers:
            reader = ServiceReader(source)
            await reader.load()
            self._readers[key] = reader
        return self._readers[key]

    async def groups(self, tenant: str | None, topic: str) -> Sequence[Group]:
        """Return the groups that receive a tenant's messages on a topic, ordered by name."""
        if (tenant, topic) not in self._groups:
            listing = await self.listing(topic)
            readers = await self.readers(tenant)
            groups = find_groups(self.context, topic, readers, listing.names)
            self._groups[tenant, topic] = await without_retired(self.context, topic, groups, readers)
        return self._groups[tenant, topic]

    async def deploys(self, tenant: str | None) -> Deploys:
        """Return what continuous reconciliation has observed of the consumers of a tenant's outbox."""
        if tenant not in self._deploys:
            own = next((reader for reader in await self.readers(tenant) if reader.source.service is None), None)
            if own is None:
                return Deploys({}, 0.0)
            self._deploys[tenant] = await load_deploys(await self.sources.own(tenant), own.offset)
        return self._deploys[tenant]

    async def listing(self, topic: str) -> GroupListing:
        """Return the groups that the broker has for a topic. One request covers the application's topics there."""
        if topic not in self._listings:
            brokers = self.context.brokers
            candidates = sorted({topic, *self.context.topics} - self._listings.keys())
            topics = [name for name in candidates if brokers.backend_for(name) is brokers.backend_for(topic)]
            self._listings |= await list_groups(brokers, topics)
        return self._listings[topic]

    async def unchecked(self, tenant: str | None, topic: str) -> Sequence[UncheckedGroup]:
        """Return the groups of a topic whose records cannot be read, and an entry if it may have further ones."""
        listing = await self.listing(topic)
        groups = await self.groups(tenant, topic)
        unchecked = list(unlisted_groups(topic, listing))
        if not groups and not self.context.is_external(topic):
            unchecked.append(UncheckedGroup(topic, None, NO_GROUP.detail))

        for group in groups:
            reason = next((reader.problem for reader in group.readers if reader.problem is not None), None)
            if reason is None and not group.has_service:
                has_vanished = listing.incomplete_reason is None and group.name not in listing.names
                reason = VANISHED if has_vanished else ELSEWHERE.detail
            if reason is None and self.observer.is_unlisted(topic, group.name):
                reason = ONLY_COUNTED
            if reason is not None:
                unchecked.append(UncheckedGroup(topic, group.name, reason))
        return unchecked

    async def describe_unchecked(self) -> Sequence[str]:
        """Return notes about the unchecked groups of the topics whose groups were requested so far."""
        unchecked = [entry for tenant, topic in self._groups for entry in await self.unchecked(tenant, topic)]
        return [f"not checked: {line}" for line in describe_unchecked(dict.fromkeys(unchecked))]

    async def _lease_reader(self, reader: ServiceReader) -> ServiceReader:
        """Return the database with the leases of the handlers that have their inbox in `reader`."""
        settings = self.context.settings
        if reader.source.service is not None or reader.source.tenant is None or settings.database is None:
            return reader

        return await self._main_reader()  # the application's tenants share the leases in its main database

    async def _main_reader(self) -> ServiceReader:
        if self._main is None:
            self._main = ServiceReader(await self.sources.main())
        return self._main

    # --- verdicts --------------------------------------------------------------------------------------------------

    async def verdicts(self, group: Group, kind: Kind, sendings: Sequence[Sending]) -> Sequence[Verdict]:
        """Return the state in one group of at most `PAGE` messages."""
        if kind.only_group not in (None, group.name):
            return [OTHER_GROUP] * len(sendings)

        expectation = await self.expectation_of(group, kind)
        records = _Records(read_at=-math.inf)
        if not expectation.can_skip_unseen:
            records = await self._read_records(group, kind, sendings)

        verdicts = self._decide(sendings, expectation, records, None)
        doubtful = [index for index, verdict in enumerate(verdicts) if verdict is None]

        for round_number in range(ROUNDS):
            if not doubtful:
                break

            remaining = [sendings[index] for index in doubtful]
            ids = [sending.id for sending in remaining]
            observation = await self.observer.observe(group.topic, group.name, kind.type, ids, round_number)
            if records.read_at <= observation.finished_at:
                records = await self._read_records(group, kind, remaining)

            observed = self._decide(remaining, expectation, records, observation)
            for index, verdict in zip(doubtful, observed, strict=True):
                verdicts[index] = verdict
            doubtful = [index for index in doubtful if verdicts[index] in MAY_BE_LOST]

        # With an observation, every message has a verdict
        decided: Sequence[Verdict] = [verdict for verdict in verdicts if verdict is not None]
        decided = (await self.deploys(kind.tenant)).explain(group, kind.type, sendings, decided)
        decided = await self._apply_reviews(group, kind, sendings, decided)
        decided = _doubt_if_unreadable(group.readers, BY_ABSENCE, decided)

        # Any service may share the group or have dropped a dead letter, and only its own database would say so
        return _doubt_if_unreadable(await self.readers(kind.tenant), (GroupState.MISSING,), decided)

    async def _apply_reviews(
        self, group: Group, kind: Kind, sendings: Sequence[Sending], verdicts: Sequence[Verdict]
    ) -> Sequence[Verdict]:
        ids = [sending.id for sending, verdict in zip(sendings, verdicts, strict=True) if verdict in DIVERGED]
        if not ids:
            return verdicts

        events = await self._read_events(group, kind, ids)
        return [
            REVIEWED if verdict in DIVERGED and is_reviewed(sending, events.get(sending.id, ())) else verdict
            for sending, verdict in zip(sendings, verdicts, strict=True)
        ]

    async def expectation_of(self, group: Group, kind: Kind) -> Expectation:
        """Return what it means if a group has no record of a message of this kind."""
        if (group, kind) not in self._expectations:
            has_trace = not group.has_handler(kind.type) and await self._has_processed_any(group, kind.type)
            expectation = group.expectation(kind.type, publisher=kind.service, has_trace=has_trace)
            self._expectations[group, kind] = expectation
        return self._expectations[group, kind]

    async def handled(self, group: Group, kind: Kind, ids: Sequence[str]) -> Collection[str]:
        """Return those of at most `PAGE` ids that a group has a record of handling. The broker is not contacted."""
        records = await self._read_records(group, kind, [Sending(message_id, None) for message_id in ids])
        return {message_id for message_id, verdict in records.handled.items() if not verdict.is_open}

    async def _has_processed_any(self, group: Group, message_type: str) -> bool:
        for reader in group.readers:
            for candidate in {reader, await self._lease_reader(reader)}:
                if await candidate.has_processed_any(group.topic, group.name, message_type):
                    return True
        return False

    def _decide(
        self, sendings: Sequence[Sending], expectation: Expectation, records: _Records, observation: Observation | None
    ) -> list[Verdict | None]:
        now = time.monotonic()
        view = None if observation is None else BrokerView(observation.started_at, observation.backlog)
        dead = {} if observation is None else observation.dead

        verdicts: list[Verdict | None] = []
        for sending in sendings:
            handled = records.handled.get(sending.id)
            if handled is not None and sending.id not in records.handled_earlier:
                verdicts.append(handled)
                continue

            own_view = view._replace(dead=dead[sending.id]) if view is not None and sending.id in dead else view
            verdict = decide(sending, expectation, records.events.get(sending.id, NO_EVENTS), own_view, now)
            if handled is not None and verdict is not None:
                may_be_in_backlog = verdict.is_open and verdict not in (MISSING, UNLISTED_RETRIES)
                waiting = MAYBE_PENDING if verdict.is_unlisted else PENDING
                verdict = waiting if may_be_in_backlog else handled
            verdicts.append(verdict)
        return verdicts

    async def _read_records(self, group: Group, kind: Kind, sendings: Sequence[Sending]) -> _Records:
        records = _Records(read_at=time.monotonic())
        ids = [sending.id for sending in sendings]

        # Both tables, because a deploy can change a handler's `effects`
        tables = [Evidence.LEASE, Evidence.INBOX] if group.uses_leases(kind.type) else [Evidence.INBOX, Evidence.LEASE]
        for evidence in tables:
            for reader in group.readers:
                holder = await self._lease_reader(reader) if evidence is Evidence.LEASE else reader
                inbox = Inbox(evidence, group.topic, group.name, kind.type)
                found = await holder.processed(*inbox, ids)
                processed = _as_handled(found, group.retention_in(reader))
                for message_id in await find_dropped(holder, inbox, found):
                    processed[message_id] = processed[message_id]._replace(state=GroupState.DROPPED)

                records.handled.update({**processed, **await find_diverged(holder, inbox, found)})
                records.handled_earlier.update(_handled_earlier(sendings, processed, reader.offset))

                ids = [message_id for message_id in ids if message_id not in found]
                if not ids:
                    return records

        for message_id, rows in (await self._read_events(group, kind, ids)).items():
            times = [row.happened_at for row in rows if row.event == Event.HANDLED and row.message_type == kind.type]
            if times:
                records.handled[message_id] = Verdict(GroupState.HANDLED, min(times))
            else:
                records.events[message_id] = summarize_events(rows)
        return records

    async def _read_events(self, group: Group, kind: Kind, ids: Sequence[str]) -> Mapping[str, Sequence[EventRow]]:
        # From every database, because any application can drop, replay or repair a message for the group
        events: dict[str, list[EventRow]] = defaultdict(list)
        for reader in await self.readers(kind.tenant):
            for row in await reader.events(group.topic, group.name, ids):
                if not may_be_same_type(row.message_type, kind.type):
                    continue

                rows = events[row.message_id]
                if row not in rows:  # two services may name the same tables
                    rows.append(row)
        return events


def _as_handled(expiry_by_id: Mapping[str, float], retention: float | None) -> dict[str, Verdict]:
    if retention is None:
        return dict.fromkeys(expiry_by_id, Verdict(GroupState.HANDLED))
    return {id_: Verdict(GroupState.HANDLED, expires_at - retention) for id_, expires_at in expiry_by_id.items()}


def _handled_earlier(sendings: Sequence[Sending], handled: Mapping[str, Verdict], offset: float) -> Iterator[str]:
    for sending in sendings:
        handled_at = handled[sending.id].at if sending.id in handled else None
        if handled_at and sending.sent_at is not None and handled_at - offset < sending.sent_at - SETTLE_SECONDS:
            yield sending.id


def _doubt_if_unreadable(
    readers: Sequence[ServiceReader], states: Collection[GroupState], verdicts: Sequence[Verdict]
) -> Sequence[Verdict]:
    """Make the verdicts with one of these states unknown, if one of these databases could not be read."""
    problem = next((reader.problem for reader in readers if reader.problem is not None), None)
    if problem is None:
        return verdicts

    doubt = unknown(problem, is_temporary=True)
    return [doubt if verdict.state in states or verdict in MAY_BE_LOST else verdict for verdict in verdicts]


def _describe_missing_tables(reader: ServiceReader) -> str:
    tables = ", ".join(sorted(reader.missing_tables))
    remedy = "start it once with this version of reliamq as a user who may create tables, or apply its migrations"
    if isinstance(reader.source, Source) and reader.source.service is not None:
        remedy = f"check the database, prefix and schema in services.{reader.source.service}, or {remedy}"
    return f"the database of {reader.name} has no table {tables}; {remedy}"


@asynccontextmanager
async def open_tracker(
    context: HistoryContext, databases: Databases | None = None, *, is_bulk: bool = False
) -> AsyncIterator[Tracker]:
    """Yield a tracker, which connects on first use.

    Args:
        context: The application, which need not be open.
        databases: The open databases of a maintenance job. By default, the tracker has its own.
        is_bulk: Observe each group on the broker only once in each round, and keep its dead letters in the spool.
            That suits many pages of messages.
    """
    async with AsyncExitStack() as stack:
        spool = stack.enter_context(closing(Spool()))
        databases = databases or await stack.enter_async_context(context.databases())
        sources = await stack.enter_async_context(open_sources(databases))
        backlogs = BacklogReader(context.brokers, context.specs)
        yield Tracker(context, sources, Observer(context, backlogs, spool if is_bulk else None), spool)
