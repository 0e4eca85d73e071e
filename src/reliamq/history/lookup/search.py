"""Runs a lookup: searches for the query, and then for the relatives of what it has found, until nothing is new."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import anyio
from sqlalchemy.exc import SQLAlchemyError

from reliamq.history.context import HistoryContext
from reliamq.history.lookup.chains import Chains, as_trees
from reliamq.history.lookup.dashboard import DashboardSearch, Search
from reliamq.history.lookup.database import DatabaseSearch
from reliamq.history.lookup.dead_letters import MAX_DEAD_LETTERS, DeadLetterSearch
from reliamq.history.lookup.notes import describe_limits, describe_search, name_of
from reliamq.history.lookup.records import Criteria, Record
from reliamq.history.results import GroupOutcome, History, MessageState
from reliamq.history.storage.sources import RemoteSource, Source
from reliamq.history.tracking.tracker import SentMessage, Tracker, open_tracker
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ReliamqError
from reliamq.spi.arguments import check_whole_number, need

__all__ = ["look_up"]

MAX_QUERY_CHARACTERS = 1000
MAX_LIMIT = 1000
MAX_ROUNDS = 10
"""A chain takes two or three rounds, and one more for each correlation id that a handler has replaced."""
RELATIVES_PER_RESULT = 4
"""How many rows a query for relatives reads, as a multiple of the limit, so that the newest chains are complete."""
MAX_CONCURRENT_DATABASES = 8
DATABASE_TIMEOUT_SECONDS = 30.0
BROKER_TIMEOUT_SECONDS = 10.0
UNAVAILABLE = (ReliamqError, SQLAlchemyError, OSError)  # the last one includes TimeoutError


async def look_up(context: HistoryContext, query: str, *, tenant: str | None, limit: int) -> History:
    """See `reliamq.Reliamq.history`."""
    _check_arguments(query, limit)
    async with open_tracker(context) as tracker:
        return await _Lookup(tracker, tenant, limit).run(Criteria.of_query(query))


def _check_arguments(query: object, limit: int) -> None:
    is_valid = isinstance(query, str) and 0 < len(query) <= MAX_QUERY_CHARACTERS
    wanted = f"a message id, a key or a correlation id, as text of 1 to {MAX_QUERY_CHARACTERS} characters"
    need(is_valid, "history: query", wanted, query)

    check_whole_number("history: limit", limit, least=1)
    need(limit <= MAX_LIMIT, "history: limit", f"at most {MAX_LIMIT}", limit)


class _Lookup:
    """One lookup. A source that fails is left out with a note, unless it is the application's only database."""

    def __init__(self, tracker: Tracker, tenant: str | None, limit: int) -> None:
        self._context = tracker.context
        self._tracker = tracker
        self._tenant = tenant
        self._limit = limit

        self._tenants: frozenset[str] = frozenset()
        self._searches: list[Search] = []
        self._dead_letters: Sequence[Record] = ()
        self._has_read_dead_letters = False
        self._notes: list[str] = []

    async def run(self, query: Criteria) -> History:
        await self._open_databases()
        selected, is_truncated = await self._find_chains(query)
        messages = as_trees(selected, await self._outcomes_of(selected))

        settings = self._context.settings
        notes = [*self._notes, *describe_limits(settings, self._searches), *self._tracker.gaps]
        notes += await self._tracker.describe_unchecked()
        if not messages:
            notes += describe_search(settings, self._searches, self._has_read_dead_letters)

        is_truncated |= any(search.is_truncated for search in self._searches)
        return History(tuple(messages), is_truncated, tuple(dict.fromkeys(notes)))

    # --- databases -------------------------------------------------------------------------------------------------

    async def _open_databases(self) -> None:
        sources = self._tracker.sources
        tenants = await sources.tenants()
        self._tenants = frozenset(tenant for tenant in tenants if tenant is not None)
        if self._tenant is not None:
            await sources.own(self._tenant)  # raises ConfigurationError for an unknown tenant
            tenants = [self._tenant]

        found: list[Source | RemoteSource] = []
        for tenant in tenants:
            try:
                found.append(await sources.own(tenant))
            except ReliamqError as error:
                if tenant is None:
                    raise
                self._notes.append(f"the database of tenant '{tenant}' cannot be read: {summarize_error(error)}")
        for tenant in tenants or [None]:
            found += await sources.others(tenant)

        distinct = {(source.service, source.tenant): source for source in found}.values()
        self._searches = [self._search_of(source) for source in distinct]

    def _search_of(self, source: Source | RemoteSource) -> Search:
        if isinstance(source, RemoteSource):
            return DashboardSearch(source, self._tenants, self._tenant)
        return DatabaseSearch(self._context, source, self._tenants, self._tenant)

    async def _search_databases(self, criteria: Criteria, limit: int) -> list[Record]:
        slots = asyncio.Semaphore(MAX_CONCURRENT_DATABASES)
        results: dict[Search, list[Record] | Exception] = {}

        async def search_one(search: Search) -> None:
            # The application's only database is worth waiting for, even if it has no indexes
            seconds = None if _is_only_database(search.source) else DATABASE_TIMEOUT_SECONDS
            try:
                async with slots, asyncio.timeout(seconds):
                    results[search] = await search.find(criteria, limit)
            except UNAVAILABLE as error:
                results[search] = error

        async with anyio.create_task_group() as tasks:
            for search in self._searches:
                tasks.start_soon(search_one, search)

        records: list[Record] = []
        for search in list(self._searches):
            result = results[search]
            if not isinstance(result, Exception):
                records += result
            elif _is_only_database(search.source):
                raise result
            else:
                self._searches.remove(search)
                self._notes.append(f"{name_of(search.source)} was not searched: {summarize_error(result)}")
        return records

    # --- dead letters ----------------------------------------------------------------------------------------------

    async def _read_dead_letters(self, query: Criteria) -> None:
        topics = {*self._context.topics, *(topic for search in self._searches for topic in search.topics)}
        search = DeadLetterSearch(self._context.backend, topics, self._tenants)
        self._dead_letters = search.records

        try:
            async with asyncio.timeout(BROKER_TIMEOUT_SECONDS):
                await search.read(query.ids_for(self._tenant))
        except UNAVAILABLE as error:
            self._notes.append(f"the dead-letter queue was not searched completely: {summarize_error(error)}")
            return

        self._has_read_dead_letters = True
        if not search.is_complete:
            self._notes.append(
                f"only {MAX_DEAD_LETTERS:,} dead letters were searched by key and correlation id; search by message "
                "id, or set outbox.keep"
            )

    # --- chains and outcomes ---------------------------------------------------------------------------------------

    async def _find_chains(self, query: Criteria) -> tuple[Sequence[Record], bool]:
        """Return the messages to show, and whether there are more."""
        found = await self._search_databases(query, self._limit)

        # Scanning a broker is slow, and a dead letter that has a sent row is found through that row
        if not (self._context.settings.outbox.keep and any(record.is_from_outbox for record in found)):
            await self._read_dead_letters(query)

        chains = Chains()
        criteria = query
        for _ in range(MAX_ROUNDS):
            chains.add(criteria, filter(self._is_visible, [*found, *criteria.filter(self._dead_letters)]))
            selected, is_truncated = chains.select(query, self._limit)

            if (next_criteria := chains.next_criteria(selected)) is None:
                return selected, is_truncated
            criteria = next_criteria
            found = await self._search_databases(criteria, self._limit * RELATIVES_PER_RESULT)

        return selected, True

    def _is_visible(self, record: Record) -> bool:
        return self._tenant is None or record.message.tenant in (None, self._tenant)

    async def _outcomes_of(self, records: Sequence[Record]) -> Mapping[Record, Sequence[GroupOutcome]]:
        on_broker = [
            record for record in records if record.message.state in (MessageState.SENT, MessageState.UNRECORDED)
        ]
        outcomes = await self._tracker.outcomes([_as_sent(record) for record in on_broker])
        return dict(zip(on_broker, outcomes, strict=True))


def _is_only_database(source: Source | RemoteSource) -> bool:
    return source.service is None and source.tenant is None


def _as_sent(record: Record) -> SentMessage:
    message = record.message
    sent_at = None if message.sent_at is None else message.sent_at.timestamp()
    return SentMessage(
        message.topic, record.broker_id, message.type, message.tenant, sent_at, record.only_group, message.service
    )
