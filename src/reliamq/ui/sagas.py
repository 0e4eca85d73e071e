"""Shows the sagas, the open instances of one, and the state and the history of an instance."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

from pydantic import Field
from sqlalchemy.ext.asyncio import AsyncEngine
from starlette.exceptions import HTTPException

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.monitoring import SagaStatus
from reliamq.sagas.queries import (
    InstanceRow,
    Position,
    SagaInstanceDetail,
    SagaInstanceSummary,
    SagaQueries,
    oldest_first,
)
from reliamq.sagas.status import total_saga_statuses
from reliamq.ui.access import User
from reliamq.ui.background import with_timeout
from reliamq.ui.params import Params
from reliamq.ui.tenants import read_databases, select_tenants
from reliamq.ui.text import as_json

__all__ = [
    "InstanceParams",
    "OpenSagaInstances",
    "SagaList",
    "SagaParams",
    "find_instances",
    "list_open_instances",
    "list_sagas",
    "show_instance",
]

logger = logging.getLogger("reliamq.ui")

PAGE_SIZE = 50
MAX_STEPS = 200
SUBJECT = "The sagas"


class SagaParams(Params):
    saga: str = Field(min_length=1, max_length=200)
    tenant: str = Field(default="", max_length=100)
    start: str = Field(
        default="",
        max_length=1000,
        pattern=r"^([0-9]{1,16}(\.[0-9]+)?:[^:]*:[^\x00]+)?$",
        description="The `next` of the previous page.",
    )


class InstanceParams(Params):
    saga: str = Field(min_length=1, max_length=200)
    id: str = Field(min_length=1, max_length=1000)
    tenant: str = Field(default="", max_length=100, description="Required if the application has tenants.")
    reveal: bool = Field(default=False, description="Show the state even if its saga is sensitive. This is logged.")


@dataclass(frozen=True, slots=True)
class SagaRow:
    """One saga.

    Attributes:
        group: Its consumer group.
        topics: The topics that it consumes, including that of its timeouts.
        status: The total of the databases that have responded. Null if none has.
    """

    name: str
    group: str
    topics: list[str]
    status: SagaStatus | None


@dataclass(frozen=True, slots=True)
class SagaList:
    """The sagas of the application, by name."""

    sagas: list[SagaRow]
    troubles: list[str]


@dataclass(frozen=True, slots=True)
class OpenSagaInstances:
    """A page of up to 50 open instances of a saga, oldest first.

    Attributes:
        next: The `start` of the next page, or null if this is the last one.
    """

    instances: list[SagaInstanceSummary]
    next: str | None
    troubles: list[str]


async def list_sagas(app: Reliamq) -> SagaList:
    """Return every saga with its number of open instances."""
    sagas = Internals(app).sagas
    if not sagas:
        return SagaList([], [])

    queries = SagaQueries(sagas.values(), app.settings.tables)
    tenants = await select_tenants(app, "")
    by_tenant, troubles = await read_databases(app, tenants, lambda engine, _: queries.count_open(engine), SUBJECT)
    statuses = total_saga_statuses(by_tenant)

    rows = []
    for name in sorted(sagas):
        group = sagas[name]._definition.group
        topics = dict.fromkeys(handler.topic.name for handler in app.handlers if handler.group == group)
        rows.append(SagaRow(name, group, list(topics), statuses.get(name)))
    return SagaList(rows, troubles)


async def list_open_instances(app: Reliamq, params: SagaParams) -> OpenSagaInstances:
    """Return one page. Raise HTTPException for an unknown saga or tenant."""
    queries = _queries_for(app, params.saga)
    start = _parse_position(params.start) if params.start else None

    async def read(engine: AsyncEngine, tenant: str | None) -> list[InstanceRow]:
        return await queries.list_open(engine, limit=PAGE_SIZE + 1, start=start, tenant=tenant)

    by_tenant, troubles = await read_databases(app, await select_tenants(app, params.tenant), read, SUBJECT)
    rows = oldest_first(by_tenant)
    next_start = _format_position(rows[PAGE_SIZE].position) if len(rows) > PAGE_SIZE else None
    return OpenSagaInstances([row.summary() for row in rows[:PAGE_SIZE]], next_start, troubles)


async def show_instance(app: Reliamq, params: InstanceParams, user: User) -> SagaInstanceDetail:
    """Return one instance. Raise HTTPException if it does not exist, or if a reader asks to reveal its state."""
    if params.reveal and not user.may_change:
        raise HTTPException(403, "Only an operator may see the state of a sensitive saga.")

    queries = _queries_for(app, params.saga)
    tenant = params.tenant or None
    if tenant is not None:
        await select_tenants(app, tenant)
    elif app.tenants is not None:
        raise HTTPException(400, "Each tenant has its own instances; add the parameter 'tenant'.")

    async def read() -> list[SagaInstanceDetail]:
        async with databases_of(app) as databases:
            engine = await databases.engine(tenant)
            return await queries.describe(engine, params.id, max_steps=MAX_STEPS, reveal=params.reveal)

    found = await with_timeout(read())
    if not found:
        raise HTTPException(404, f"Saga '{params.saga}' has no instance '{params.id}'. It has not started, or expired.")

    if params.reveal:
        instance = as_json({"saga": params.saga, "id": params.id, "tenant": tenant})
        logger.warning("%s has viewed the state of the saga instance %s", as_json(user.name), instance)
    return replace(found[0], tenant=tenant)


async def find_instances(app: Reliamq, instance_id: str, tenant: str) -> tuple[list[SagaInstanceSummary], list[str]]:
    """Return the instances of all sagas with this id, and an error message for each database that is unavailable."""
    if not Internals(app).sagas:
        return [], []

    queries = SagaQueries(Internals(app).sagas.values(), app.settings.tables)
    tenants = await select_tenants(app, tenant)
    by_tenant, troubles = await read_databases(
        app, tenants, lambda engine, _: queries.find(engine, instance_id), SUBJECT
    )
    return [row.summary() for row in oldest_first(by_tenant)], troubles


def _queries_for(app: Reliamq, name: str) -> SagaQueries:
    if name not in Internals(app).sagas:
        raise HTTPException(404, f"The application has no saga '{name}'.")
    return SagaQueries([Internals(app).sagas[name]], app.settings.tables)


def _parse_position(text: str) -> Position:
    started_at, tenant, instance_id = text.split(":", 2)
    return Position(float(started_at), tenant, instance_id)


def _format_position(position: Position) -> str:
    return f"{position.started_at!r}:{position.tenant}:{position.id}"
