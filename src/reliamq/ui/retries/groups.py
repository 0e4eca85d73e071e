"""Lists the retries of a consumer group. The broker knows their ids, and the history their errors and times."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pydantic import Field
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq, databases_of
from reliamq.brokers import brokers_of
from reliamq.brokers.backlog import Backlog, BacklogReader, UnknownBacklog
from reliamq.history.lookup.records import time_of
from reliamq.history.storage.sources import RemoteSource, Source, Sources, open_sources
from reliamq.history.storage.store import StoredEvent
from reliamq.telemetry.errors import storable
from reliamq.ui.activity.cache import row_limit
from reliamq.ui.activity.records import describe_source
from reliamq.ui.retries.attempts import find_scheduled_ids, read_last_failures
from reliamq.ui.retries.results import MAX_MESSAGES, RetryList, RetryRow
from reliamq.ui.tenants import read_concurrently, select_tenants
from reliamq.ui.topics import GroupParams

__all__ = ["GroupRetryParams", "list_group_retries"]

SCAN_SECONDS = 3.0

NOT_KEPT = "Errors, attempts and times come from the history. Use the production profile, or set history.keep."
NOT_RECORDED = "? means that the history has no record of the last attempt. It may not be written yet, or have expired."
OTHER_SERVICE = (
    "Errors, attempts and times are in the history of the service that runs this group. See its dashboard, or name it "
    "in the setting services."
)


class GroupRetryParams(GroupParams):
    tenant: str = Field(default="", max_length=100)


async def list_group_retries(app: Reliamq, params: GroupRetryParams) -> RetryList:
    """Raise HTTPException if the topic, the group or the tenant is unknown."""
    if not any(
        (spec.name, group.name) == (params.topic, params.group) for spec in app.specs() for group in spec.groups
    ):
        raise HTTPException(404, f"The application has no group '{params.group}' on topic '{params.topic}'.")

    return await _RetrySearch(app, params, await select_tenants(app, params.tenant)).run()


class _RetrySearch:
    """Asks the broker first. If its list is incomplete, the history adds the retries that are not due yet."""

    def __init__(self, app: Reliamq, params: GroupRetryParams, tenants: Collection[str | None]) -> None:
        self._app = app
        self._params = params
        self._group = (params.topic, params.group)
        self._is_own = any((handler.topic.name, handler.group) == self._group for handler in app.handlers)
        self._tenants = set(tenants)

        self._listed_ids: set[str] = set()
        self._gap: str | None = None
        self._failures: dict[str, StoredEvent] = {}
        self._troubles: list[str] = []

    async def run(self) -> RetryList:
        self._gap = _describe_gap(await self._read_broker())
        if self._listed_ids or self._gap:
            await self._read_histories()

        rows = [self._row(message_id) for message_id in self._listed_ids | self._failures.keys()]
        return RetryList.of(rows, self._notes(), self._troubles, is_complete=self._gap is None)

    async def _read_broker(self) -> Backlog | UnknownBacklog:
        reader = BacklogReader(brokers_of(self._app.backend), self._app.specs())
        backlog = (await reader.read([self._group]))[self._group]
        if isinstance(backlog, UnknownBacklog):
            return backlog

        for message_id in sorted(backlog.retrying_ids):
            self._collect(message_id, is_retrying=True)
        if backlog.is_listed or not reader.can_scan(self._params.topic):
            return backlog
        return await reader.scan(*self._group, self._collect, SCAN_SECONDS)

    def _collect(self, message_id: str, is_retrying: bool) -> None:
        if is_retrying and self._is_selected(message_id) and len(self._listed_ids) <= MAX_MESSAGES:
            self._listed_ids.add(storable(message_id))

    async def _read_histories(self) -> None:
        async with databases_of(self._app) as databases, open_sources(databases) as sources:
            await databases.start_refreshing()  # otherwise each query would list the tenants again
            names = {source: describe_source(source) for source in await self._find_sources(sources)}
            self._troubles = await read_concurrently(names, self._read_history)

    async def _find_sources(self, sources: Sources) -> Sequence[Source | RemoteSource]:
        if self._is_own:
            return [await sources.own(tenant) for tenant in self._tenants]

        others = [source for tenant in self._tenants or [None] for source in await sources.others(tenant)]
        return list({(source.service, source.tenant): source for source in others}.values())

    async def _read_history(self, source: Source | RemoteSource) -> None:
        ids = {message_id for message_id in self._listed_ids if source.tenant in (None, self._tenant_of(message_id))}

        has_room = len(self._listed_ids | self._failures.keys()) <= MAX_MESSAGES
        if self._gap and has_room and isinstance(source, Source):
            scheduled = await find_scheduled_ids(source, *self._group, row_limit(len(self._tenants)))
            ids.update(filter(self._is_selected, scheduled))

        for failure in await read_last_failures(source, *self._group, sorted(ids)):
            self._failures[failure.message_id] = failure

    def _tenant_of(self, message_id: str) -> str | None:
        prefix, separator, _ = message_id.partition("/")
        return prefix if separator and prefix in self._tenants else None

    def _is_selected(self, message_id: str) -> bool:
        return not self._params.tenant or self._tenant_of(message_id) == self._params.tenant

    def _row(self, message_id: str) -> RetryRow:
        identity = (message_id, self._params.topic, self._tenant_of(message_id))
        if (failure := self._failures.get(message_id)) is None:
            return RetryRow(*identity)

        return RetryRow(
            *identity,
            type=failure.message_type,
            attempt=failure.attempt,
            error=failure.detail,
            retry_at=None if failure.retry_at is None else time_of(failure.retry_at),
            is_confirmed=message_id in self._listed_ids,
        )

    def _notes(self) -> list[str]:
        notes = [f"This list may be incomplete: {self._gap}."] if self._gap else []
        lacks_details = bool(self._listed_ids - self._failures.keys())
        if self._troubles or not (lacks_details or self._gap):
            return notes

        if not self._failures and not self._is_own:
            notes.append(OTHER_SERVICE)
        elif not self._failures and not self._app.settings.history.keep:
            notes.append(NOT_KEPT)
        elif lacks_details:
            notes.append(NOT_RECORDED)
        return notes


def _describe_gap(backlog: Backlog | UnknownBacklog) -> str | None:
    """Return why the broker may have retries that it has not listed, or None if it has listed all."""
    if isinstance(backlog, UnknownBacklog):
        return backlog.reason.removesuffix(".")
    if not backlog.is_declared:
        return "the group is not declared on the broker"
    if backlog.unlisted:
        return "the broker has not listed the whole backlog"
    if backlog.unlisted_retries:
        return "the broker has non-blocking retries that it cannot list"
    return None
