"""Searches another service through its dashboard, which runs a `DatabaseSearch`. Both ends are here."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import fields

from reliamq.history.context import HistoryContext
from reliamq.history.lookup.database import DatabaseSearch
from reliamq.history.lookup.records import Criteria, Record
from reliamq.history.results import MessageHistory, MessageState
from reliamq.history.storage.remote.protocol import MAX_ROWS, FoundMessage, SearchQuery, SearchResult
from reliamq.history.storage.sources import RemoteSource, Source

__all__ = ["DashboardSearch", "Search", "answer_search"]

_FOUND_FIELDS = {field.name for field in fields(FoundMessage)}
COMMON_FIELDS = [field.name for field in fields(MessageHistory) if field.name in _FOUND_FIELDS and field.name != "key"]
"""The fields that are the same in `FoundMessage` and `MessageHistory`. The key is hexadecimal in one of them."""


class DashboardSearch:
    """Has the arguments, attributes and results of `DatabaseSearch`."""

    def __init__(self, source: RemoteSource, tenants: Collection[str], only_tenant: str | None) -> None:
        self.source = source
        self.is_truncated = False
        self.has_outbox = True
        self.topics: Sequence[str] = ()
        self.unindexed: Sequence[str] = ()
        self.forbidden: Sequence[str] = ()
        self._tenants = sorted(tenants) if source.tenant is None else []
        self._only_tenant = only_tenant

    async def find(self, criteria: Criteria, limit: int) -> list[Record]:
        """Return the matching messages. The errors of `ServiceClient.ask` propagate."""
        query = SearchQuery(
            "search",
            sorted(criteria.ids),
            sorted(criteria.correlation_ids),
            _as_hex(criteria.key),
            criteria.is_query,
            limit,
            self._tenants,
            self._only_tenant,
        )
        client = self.source.client
        result = client.require((await client.ask(self.source.tenant, query)).search)

        self.is_truncated |= result.is_truncated
        self.has_outbox = result.has_outbox
        self.topics = result.topics
        self.unindexed = result.unindexed
        self.forbidden = result.forbidden
        return [_as_record(found, self.source.service) for found in result.messages]


Search = DatabaseSearch | DashboardSearch


async def answer_search(context: HistoryContext, source: Source, query: SearchQuery) -> SearchResult:
    """Search the application's own tables for another service. Database errors propagate."""
    search = DatabaseSearch(context, source, frozenset(query.tenants), query.only_tenant)
    criteria = Criteria(set(query.ids), set(query.correlation_ids), _as_bytes(query.key), query.is_query)
    records = await search.find(criteria, query.limit)

    return SearchResult(
        [_as_found(record) for record in records[:MAX_ROWS]],
        search.is_truncated or len(records) > MAX_ROWS,
        sorted(search.topics),
        search.has_outbox,
        search.unindexed,
        search.forbidden,
    )


def _as_found(record: Record) -> FoundMessage:
    common = {name: getattr(record.message, name) for name in COMMON_FIELDS}
    return FoundMessage(record.broker_id, record.seen_at, record.only_group, _as_hex(record.message.key), **common)


def _as_record(found: FoundMessage, service: str) -> Record:
    common = {name: getattr(found, name) for name in COMMON_FIELDS}
    publisher = None if found.state is MessageState.UNRECORDED else service
    message = MessageHistory(key=_as_bytes(found.key), service=publisher, **common)
    return Record(message, found.broker_id, found.seen_at, found.only_group)


def _as_hex(key: bytes | None) -> str | None:
    return None if key is None else key.hex()


def _as_bytes(key: str | None) -> bytes | None:
    return None if key is None else bytes.fromhex(key)
