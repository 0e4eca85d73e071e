"""Answers the queries of other services, which reconcile or look up their messages without this database's password."""

from __future__ import annotations

from typing import Any, ClassVar

import anyio
from pydantic import ConfigDict, Field
from starlette.exceptions import HTTPException

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.database.schema.restores import RestoreInProgress
from reliamq.history.lookup.dashboard import answer_search
from reliamq.history.reconciliation.losses import read_last_loss
from reliamq.history.storage.remote.protocol import (
    MAX_REQUEST_BYTES,
    MAX_ROWS,
    AnyProcessedQuery,
    EventsQuery,
    EvidenceAnswer,
    NoticesQuery,
    PlainQuery,
    ProcessedQuery,
    Query,
    SearchQuery,
)
from reliamq.history.storage.sources import Source
from reliamq.history.storage.sql_store import SqlStore
from reliamq.stores.history_tables import Evidence
from reliamq.telemetry import otel
from reliamq.ui.background import with_grace_period
from reliamq.ui.params import Params
from reliamq.ui.situation import SituationReader

__all__ = ["EvidenceAnswer", "EvidenceRequest", "EvidenceServer"]

MAX_CONCURRENT_QUERIES = 8
TIMEOUT_SECONDS = 15.0
"""Less than the client's timeout, so that the client learns the cause."""


class EvidenceRequest(Params):
    model_config = ConfigDict(extra="ignore")  # the caller may have a newer version
    max_body_bytes: ClassVar[int] = MAX_REQUEST_BYTES

    tenant: str | None = Field(default=None, max_length=100, description="Required if the service has tenants.")
    query: Query = Field(discriminator="kind")


class EvidenceServer:
    """Reads records only from the application's own database, so services that list each other cause no loop."""

    def __init__(self, app: Reliamq, situation: SituationReader) -> None:
        self._situation = situation
        self._app = app
        self._slots = anyio.Semaphore(MAX_CONCURRENT_QUERIES)

    async def answer(self, request: EvidenceRequest) -> EvidenceAnswer:
        """Return the answer. Raise HTTPException during a restore, and if the answer would be too large."""
        if request.query.kind == "summary":
            return await self._situation.answer(request.query)
        if request.query.kind == "has_tenants":
            return EvidenceAnswer("has_tenants", (), has_tenants=databases_of(self._app).has_tenants)

        try:
            with otel.quiet(), anyio.move_on_after(TIMEOUT_SECONDS):
                async with self._slots:
                    return await with_grace_period(self._connect_and_read(request.tenant, request.query))
        except RestoreInProgress as error:
            raise HTTPException(409, str(error)) from error
        raise TimeoutError(f"no response from the database within {TIMEOUT_SECONDS:g} s")

    async def _connect_and_read(self, tenant: str | None, query: Query) -> EvidenceAnswer:
        # A connection that is kept open could outlive a failover, and answer from the former primary
        async with databases_of(self._app) as databases:
            source = Source(None, tenant, await databases.engine(tenant), databases.settings.tables)
            store = SqlStore(source)
            fields: dict[str, Any] = {query.kind: await self._read(source, store, query)}
            if isinstance(query, PlainQuery) and query.with_losses:
                fields["last_loss_at"] = await read_last_loss(databases, tenant)
        return EvidenceAnswer(query.kind, sorted(store.missing_tables), **fields)

    async def _read(self, source: Source, store: SqlStore, query: Query) -> Any:
        match query:
            case PlainQuery():
                return await store.now() if query.kind == "now" else await store.groups()
            case ProcessedQuery():
                evidence = Evidence(query.evidence)
                return await store.processed(evidence, query.topic, query.group, query.message_type, query.ids)
            case AnyProcessedQuery():
                return await store.has_processed_any(query.topic, query.group, query.message_type)
            case EventsQuery():
                events = await store.events(query.topic, query.group, query.ids, MAX_ROWS + 1)
                if len(events) > MAX_ROWS and len(query.ids) > 1:
                    raise HTTPException(413, f"These messages have over {MAX_ROWS} events; ask for fewer.")
                return events[:MAX_ROWS]  # the newest events of a message decide its state
            case NoticesQuery():
                return await store.notices(query.prefix)
            case SearchQuery():
                return await answer_search(Internals(self._app).history.snapshot(), source, query)
