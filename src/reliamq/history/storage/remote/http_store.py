"""Reads the records of a service from its dashboard, in batches."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Literal

from reliamq.history.storage.remote.client import BatchTooLarge, ServiceClient
from reliamq.history.storage.remote.protocol import (
    MAX_IDS,
    AnyProcessedQuery,
    EventsQuery,
    EvidenceAnswer,
    NoticesQuery,
    PlainQuery,
    ProcessedQuery,
    Query,
)
from reliamq.history.storage.store import StoredEvent
from reliamq.stores.group_table.rows import StoredGroup
from reliamq.stores.history_tables import Evidence
from reliamq.stores.progress_table.notices import Notice

__all__ = ["HttpStore"]


class HttpStore:
    """A `RecordStore` that asks a dashboard, which answers from its `SqlStore`."""

    def __init__(self, client: ServiceClient, tenant: str | None) -> None:
        self.missing_tables: set[str] = set()
        self._client = client
        self._tenant = tenant

    async def now(self) -> float:
        return self._client.require((await self._ask(PlainQuery("now"))).now)

    async def last_loss_at(self) -> float | None:
        return (await self._ask(PlainQuery("now", with_losses=True))).last_loss_at

    async def groups(self) -> Sequence[StoredGroup]:
        return self._client.require((await self._ask(PlainQuery("groups"))).groups)

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float] | None:
        table: Literal["inbox", "lease"] = "lease" if evidence is Evidence.LEASE else "inbox"
        query = ProcessedQuery("processed", table, topic, group, message_type, list(ids))

        found: dict[str, float] = {}
        for answer in await self._ask_in_batches(query):
            if answer.missing_tables:
                return None
            found.update(self._client.require(answer.processed))

        # MySQL ignores trailing spaces. Any other difference means that this is the answer to another request
        if not set(map(str.rstrip, found)) <= set(map(str.rstrip, ids)):
            raise self._client.invalid_answer()
        return found

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        answer = await self._ask(AnyProcessedQuery("has_processed_any", topic, group, message_type))
        return self._client.require(answer.has_processed_any)

    async def events(self, topic: str, group: str, ids: Sequence[str]) -> Sequence[StoredEvent]:
        answers = await self._ask_in_batches(EventsQuery("events", topic, group, list(ids)))
        return [event for answer in answers for event in self._client.require(answer.events)]

    async def notices(self, prefix: str) -> Sequence[Notice] | None:
        return (await self._ask(NoticesQuery("notices", prefix))).notices

    async def _ask_in_batches(self, query: ProcessedQuery | EventsQuery) -> Sequence[EvidenceAnswer]:
        """Halve the ids until each request and each response is within the limits."""
        if len(query.ids) <= MAX_IDS:
            try:
                return [await self._ask(query)]
            except BatchTooLarge:
                if len(query.ids) <= 1:
                    raise

        middle = len(query.ids) // 2
        first = await self._ask_in_batches(replace(query, ids=query.ids[:middle]))
        return [*first, *await self._ask_in_batches(replace(query, ids=query.ids[middle:]))]

    async def _ask(self, query: Query) -> EvidenceAnswer:
        answer = await self._client.ask(self._tenant, query)
        self.missing_tables.update(answer.missing_tables)
        return answer
