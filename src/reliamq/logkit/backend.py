"""Builds a `reliamq.spi.Backend` on a `reliamq.logkit.Log`."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from copy import copy
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Self

from reliamq.logkit.balance import Balance
from reliamq.logkit.catalog import LogStorage, add_partitions, read_declaration
from reliamq.logkit.checkpoints import LogCheckpoints
from reliamq.logkit.contract import ForeignStream, Log
from reliamq.logkit.dead_letters import LogDeadLetters
from reliamq.logkit.declarations import Declarations, RedeclaringStorage
from reliamq.logkit.external import ExternalAwareStatus, ExternalAwareStorage, ExternalLog
from reliamq.logkit.fast_paths import for_each
from reliamq.logkit.groups import delete_group, list_groups
from reliamq.logkit.identity import read_identity
from reliamq.logkit.member import Member
from reliamq.logkit.metadata import LogMetadata
from reliamq.logkit.pending import list_pending
from reliamq.logkit.publisher import LogPublisher
from reliamq.logkit.settings import LogSettings
from reliamq.logkit.status import LogStatus
from reliamq.logkit.subscription import LogSubscription
from reliamq.logkit.ticker import Ticker
from reliamq.parts.backend import check_lease
from reliamq.parts.closing import close_in_time
from reliamq.parts.pending import Listing, NewListing, TopicGroup
from reliamq.parts.rules import Rule
from reliamq.parts.shares import present
from reliamq.runtime.sharing import Shared
from reliamq.spi import (
    Capabilities,
    DeadLetters,
    Foreign,
    GroupListing,
    Metadata,
    PendingListing,
    Publisher,
    StatusReader,
    Storage,
    Subscription,
)
from reliamq.spi.foreign import NO_FOREIGN, return_topic


@dataclass(eq=False)
class LogBackend:
    """A complete `reliamq.spi.Backend` for a log-based broker.

    Attributes:
        name: The name of the plugin.
        url: The URL without secrets.
        capabilities: What the broker supports.
        make_log: Returns a new `Log`, without connecting.
        rules: The audit rules for the values of `Log.inspect`. A rule that only replicated topics need is skipped for
            other topics.
        settings: The number of partitions and the consumers' timeouts.
    """

    name: str
    url: str
    capabilities: Capabilities
    make_log: Callable[[], Log] = field(repr=False)
    rules: Sequence[Rule] = field(repr=False)
    settings: LogSettings = field(default_factory=LogSettings, repr=False)

    def __post_init__(self) -> None:
        self._shared = Shared(self._open_shared)
        self._declarations = Declarations()

    @asynccontextmanager
    async def _log(self) -> AsyncIterator[Log]:
        """Yield the log that is shared within this event loop, once the broker has responded."""
        async with self._shared.use() as (log, _, _):
            await log.notes("topic.-", 1)
            yield log

    @asynccontextmanager
    async def _open_shared(self) -> AsyncIterator[tuple[Log, Ticker, Balance]]:
        log = self.make_log()
        try:
            yield log, Ticker(), Balance()
        finally:
            await close_in_time(log.aclose(), self.url)

    def _log_of(self, log: Log, topic: str) -> Log:
        """Return the log from which the consumers of a topic read their messages and notes."""
        return log

    def _streams(self, log: Log) -> Mapping[str, ForeignStream]:
        """Return the external topics, by name."""
        return {}

    def _storage(self, log: Log) -> Storage:
        return self._own_storage(log)

    def _own_storage(self, log: Log) -> LogStorage:
        is_explicit = "shares" in self.settings.model_fields_set
        counts = self._declarations.partition_counts
        return LogStorage(log, self.settings.shares, self.rules, counts, is_explicit=is_explicit)

    def _redeclaring(self, log: Log) -> RedeclaringStorage:
        return RedeclaringStorage(self._storage(log), partial(self._log_of, log), self._declarations)

    @asynccontextmanager
    async def storage(self) -> AsyncIterator[Storage]:
        async with self._log() as log:
            yield self._redeclaring(log)

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        async with self._log() as log:
            counts = self._declarations.partition_counts
            publisher = LogPublisher(log, self._streams(log), self._redeclaring(log).redeclare, counts)
            async with aclosing(publisher):
                yield publisher

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        check_lease(topic, group, lease)
        async with self._log() as log, self._shared.use() as (_, ticker, balance):
            redeclare = partial(self._redeclaring(log).redeclare, topic, group)
            member = Member(self._log_of(log, topic), self.url, topic, group, self.settings, redeclare, ticker, balance)
            subscription = LogSubscription(member, group, lease, self.settings.member_timeout_seconds)
            async with present(member, subscription.watch(), name=member.label):
                yield subscription

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetters]:
        async with self._log() as log:
            yield LogDeadLetters(log)

    @asynccontextmanager
    async def status(self) -> AsyncIterator[StatusReader]:
        async with self._log() as log:
            yield LogStatus(log)

    async def list_pending(self, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, PendingListing]:
        """List the messages that groups have not finished; see `reliamq.spi.ListsPending`."""
        return await self.scan_pending(groups, Listing)

    async def scan_pending(
        self, groups: Sequence[TopicGroup], new_listing: NewListing
    ) -> Mapping[TopicGroup, PendingListing]:
        """See `reliamq.spi.ScansPending`."""
        # A log keeps state for each position from which a consumer may continue to read, so the shared one only
        # measures the backlog. This one connects if there is a backlog to read.
        backlog_log = self.make_log()
        try:
            async with self._log() as log:
                return await list_pending(log, backlog_log, groups, new_listing)
        finally:
            await close_in_time(backlog_log.aclose(), self.url)

    @asynccontextmanager
    async def checkpoints(self) -> AsyncIterator[LogCheckpoints]:
        async with self._log() as log:
            yield LogCheckpoints(log)

    @asynccontextmanager
    async def metadata(self) -> AsyncIterator[Metadata]:
        """Open the metadata that services share; see `reliamq.spi.KeepsMetadata`."""
        async with self._log() as log:
            yield LogMetadata(log)

    async def read_identity(self) -> str:
        """Return the broker's identity; see `reliamq.spi.KnowsIdentity`."""
        async with self._log() as log:
            return await read_identity(log)

    async def count_partitions(self, topics: Sequence[str]) -> Mapping[str, int]:
        """Return the number of partitions of each existing topic; see `reliamq.spi.AddsPartitions`."""
        async with self._log() as log:
            declarations = await for_each(log, partial(read_declaration, log), topics)
            return {topic: found.partitions for topic, found in zip(topics, declarations, strict=True) if found}

    async def add_partitions(self, topic: str, count: int, *, dry_run: bool = False) -> None:
        """Raise the number of partitions of a topic; see `reliamq.spi.AddsPartitions`."""
        async with self._log() as log:
            self._declarations.partition_counts[topic] = await add_partitions(log, topic, count, dry_run=dry_run)

    async def list_groups(self, topics: Sequence[str]) -> Mapping[str, GroupListing]:
        """List the groups that any application has declared; see `reliamq.spi.ListsGroups`."""
        async with self._log() as log:
            listings = await for_each(log, lambda topic: list_groups(self._log_of(log, topic), topic), topics)
            return dict(zip(topics, listings, strict=True))

    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a group that has no live consumer; see `reliamq.spi.DeletesGroups`."""
        async with self._log() as log:
            topics = [return_topic(topic), topic] if topic in self._streams(log) else [topic]
            await delete_group(log, {name: self._log_of(log, name) for name in topics}, group)


@dataclass(eq=False)
class JoiningLogBackend(LogBackend):
    """A `LogBackend` that also supports external topics; see `reliamq.spi.JoinsForeign`.

    Attributes:
        open_foreign: Takes a log from `make_log`, the name of a topic and its format, and returns its stream without
            connecting.
    """

    open_foreign: Callable[[Any, str, Foreign], ForeignStream] = field(kw_only=True, repr=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._external = NO_FOREIGN

    def with_foreign(self, topics: Mapping[str, Foreign]) -> Self:
        joined = copy(self)  # the copy shares the connections
        joined._external = topics
        return joined

    def _external_log(self, log: Log, topic: str, external: Foreign) -> ExternalLog:
        return ExternalLog(log, self.open_foreign(log, topic, external), topic, external)

    def _log_of(self, log: Log, topic: str) -> Log:
        return self._external_log(log, topic, self._external[topic]) if topic in self._external else log

    def _streams(self, log: Log) -> Mapping[str, ForeignStream]:
        return {topic: self.open_foreign(log, topic, external) for topic, external in self._external.items()}

    def _storage(self, log: Log) -> Storage:
        return ExternalAwareStorage(self._own_storage(log), partial(self._external_log, log), self.rules)

    @asynccontextmanager
    async def status(self) -> AsyncIterator[StatusReader]:
        async with self._log() as log:
            yield ExternalAwareStatus(log, partial(self._external_log, log))
