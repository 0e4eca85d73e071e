"""Read-only queries about saga instances, for the status, the gauges, `reliamq sagas` and the dashboard.

Each query uses the primary key or the index of open instances, so completed instances cost nothing. The state is
returned as stored, so an operator can also see one that the model rejects.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection, Row, and_, false, func, or_, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import lacks_table, now_seconds
from reliamq.database.access import connect_for_reading
from reliamq.monitoring import SagaStatus
from reliamq.sagas.records import load_timeouts, stored_id
from reliamq.sagas.saga import Saga
from reliamq.sagas.tables import saga_tables
from reliamq.settings import TableSettings

__all__ = [
    "InstanceRow",
    "Position",
    "SagaInstanceDetail",
    "SagaInstanceSummary",
    "SagaMessage",
    "SagaQueries",
    "oldest_first",
]


OVERDUE_SECONDS = 60.0
"""A timeout is overdue if it is still pending this long after its due time."""


class Position(NamedTuple):
    """The place of an instance in the list of all tenants. `tenant` is empty if the application has none."""

    started_at: float
    tenant: str
    id: str


@dataclass(frozen=True, slots=True)
class SagaInstanceSummary:
    """An instance of a saga, without its state. `completed_at` is null while it is open."""

    saga: str
    id: str
    tenant: str | None
    started_at: datetime
    updated_at: datetime
    completed_at: datetime | None


@dataclass(frozen=True, slots=True)
class InstanceRow:
    """An instance with its times as they are stored, because a `datetime` would round the position of a page."""

    saga: str
    id: str
    started_at: float
    updated_at: float
    completed_at: float | None
    tenant: str | None = None

    @property
    def position(self) -> Position:
        return Position(self.started_at, self.tenant or "", self.id)

    def summary(self) -> SagaInstanceSummary:
        started_at = _to_datetime(self.started_at)
        updated_at = _to_datetime(self.updated_at)
        completed_at = None if self.completed_at is None else _to_datetime(self.completed_at)
        return SagaInstanceSummary(self.saga, self.id, self.tenant, started_at, updated_at, completed_at)


@dataclass(frozen=True, slots=True)
class SagaMessage:
    """A message that a saga has handled or sent."""

    topic: str
    type: str
    id: str


@dataclass(frozen=True, slots=True)
class SagaStep:
    """One committed message or timeout in the history of an instance.

    Attributes:
        outcome: `started`, `handled`, `completed`, `late` (after completion) or `skipped` (an outdated timeout).
        function: The function that ran. Null if the step was skipped.
        detail: The timeouts that it set or cancelled, or the reason why it was skipped.
    """

    number: int
    at: datetime
    outcome: str
    function: str | None
    message: SagaMessage
    sent: list[SagaMessage]
    detail: str | None


@dataclass(frozen=True, slots=True)
class SagaPendingTimeout:
    """A timeout that is set. It is overdue if it is still pending a minute after its due time."""

    type: str
    message_id: str
    due_at: datetime
    is_overdue: bool


@dataclass(frozen=True, slots=True)
class SagaInstanceDetail(SagaInstanceSummary):
    """An instance of a saga. `completed_at` is null while it is open.

    Attributes:
        version: The version of the saga that wrote the state.
        state: The stored JSON as text, which keeps the digits of its numbers. Null if it is hidden.
        timeouts: The pending timeouts, the next one first.
        steps: The total number of steps.
        history: The latest steps, oldest first.
    """

    version: int
    state: str | None
    timeouts: list[SagaPendingTimeout]
    steps: int
    history: list[SagaStep]


def oldest_first[Instance: (InstanceRow, SagaInstanceDetail)](
    by_tenant: Mapping[str | None, Sequence[Instance]],
) -> list[Instance]:
    """Merge the results of several databases, and set the tenant of each."""
    instances = [replace(instance, tenant=tenant) for tenant, found in by_tenant.items() for instance in found]

    # Not by id: the sort is stable, and so keeps the database's collation, with which the next page is selected
    return sorted(instances, key=lambda instance: (instance.started_at, instance.tenant or ""))


class SagaQueries:
    """Queries about some sagas, each in one database. Missing tables count as empty, and other errors propagate."""

    def __init__(self, sagas: Iterable[Saga[Any]], tables: TableSettings) -> None:
        self._sagas = {saga.name: saga for saga in sagas}
        self._instance = saga_tables(tables).instance
        self._step = saga_tables(tables).step

        row = self._instance.c
        self._select_rows = select(row.name, row.id, row.started_at, row.updated_at, row.completed_at)

    async def count_open(self, engine: AsyncEngine) -> dict[str, SagaStatus]:
        """Return the status of each saga by name."""
        statuses = await self._for_each_saga(engine, self._count_open)
        return dict.fromkeys(self._sagas, SagaStatus()) | dict(statuses)

    async def list_open(
        self, engine: AsyncEngine, *, limit: int, start: Position | None = None, tenant: str | None = None
    ) -> list[InstanceRow]:
        """Return the oldest open instances of each saga.

        Args:
            engine: The database.
            limit: The maximum number of instances of each saga.
            start: Leave out the instances before this position.
            tenant: The tenant of the database, for the comparison with `start`.
        """
        conditions = [] if start is None else [self._is_from(start, tenant or "")]

        def read(connection: Connection, name: str) -> list[InstanceRow]:
            row = self._instance.c
            query = self._select_rows.where(self._is_open(name), *conditions).order_by(row.started_at, row.id)
            return [InstanceRow(*columns) for columns in connection.execute(query.limit(limit))]

        return await self._for_each_saga(engine, read)

    async def find(self, engine: AsyncEngine, instance_id: str) -> list[InstanceRow]:
        """Return the open and completed instances with this id."""

        def read(connection: Connection, name: str) -> list[InstanceRow]:
            query = self._select_rows.where(self._instance.c.name == name, self._instance.c.id == instance_id)
            return [InstanceRow(*columns) for columns in connection.execute(query)]

        return await self._for_each_saga(engine, read) if _is_valid_id(instance_id) else []

    async def describe(
        self, engine: AsyncEngine, instance_id: str, *, max_steps: int, reveal: bool
    ) -> list[SagaInstanceDetail]:
        """Like `find`, with the latest `max_steps` steps. The state of a sensitive saga needs `reveal`."""
        read = partial(self._describe, instance_id=instance_id, max_steps=max_steps, reveal=reveal)
        return await self._for_each_saga(engine, read) if _is_valid_id(instance_id) else []

    async def _for_each_saga[T](self, engine: AsyncEngine, read: Callable[[Connection, str], list[T]]) -> list[T]:
        results: list[T] = []
        try:
            async with connect_for_reading(engine) as connection:
                for name in self._sagas:
                    results += await connection.run_sync(read, name)
        except DBAPIError as error:
            # Both tables are missing until the application starts with a saga. One name is a prefix of the other
            if not lacks_table(error, self._instance.name) or lacks_table(error, self._step.name):
                raise
        return results

    def _is_open(self, name: str) -> ColumnElement[bool]:
        return and_(self._instance.c.name == name, self._instance.c.is_completed == false())

    def _is_from(self, start: Position, tenant: str) -> ColumnElement[bool]:
        row = self._instance.c
        is_later = row.started_at > start.started_at
        is_not_earlier = row.started_at >= start.started_at

        if tenant == start.tenant:
            return and_(is_not_earlier, or_(is_later, row.id >= start.id))
        return is_not_earlier if tenant > start.tenant else is_later

    def _count_open(self, connection: Connection, name: str) -> list[tuple[str, SagaStatus]]:
        row = self._instance.c
        is_open = self._is_open(name)

        # One statement, so that the count and the oldest instance are from the same snapshot
        count = select(func.count()).select_from(self._instance).where(is_open).correlate(None).scalar_subquery()
        query = select(count, row.id, row.started_at, now_seconds()).where(is_open).order_by(row.started_at, row.id)

        return [
            (name, SagaStatus(open_count, oldest_id, max(0.0, float(now) - started_at)))
            for open_count, oldest_id, started_at, now in connection.execute(query.limit(1))
        ]

    def _describe(
        self, connection: Connection, name: str, *, instance_id: str, max_steps: int, reveal: bool
    ) -> list[SagaInstanceDetail]:
        columns = self._instance.c
        query = select(self._instance, now_seconds().label("read_at"))
        row = connection.execute(query.where(columns.name == name, columns.id == instance_id)).first()
        if row is None:
            return []

        # The upper bound leaves out a step that was committed after the state was read
        step = self._step.c
        is_shown = step.step.between(max(1, row.steps - max_steps + 1), row.steps)
        history = select(self._step).where(step.name == name, step.id == instance_id, is_shown).order_by(step.step)

        detail = SagaInstanceDetail(
            saga=name,
            id=instance_id,
            tenant=None,
            started_at=_to_datetime(row.started_at),
            updated_at=_to_datetime(row.updated_at),
            completed_at=None if row.completed_at is None else _to_datetime(row.completed_at),
            version=row.version,
            state=row.state if reveal or not self._sagas[name].sensitive else None,
            timeouts=_to_timeouts(row.timeouts, float(row.read_at)),
            steps=row.steps,
            history=[_to_step(entry) for entry in connection.execute(history)],
        )
        return [detail]


def _is_valid_id(text: str) -> bool:
    """Return whether an instance can have this id. PostgreSQL rejects a NUL, and MySQL ignores a trailing space."""
    try:
        stored_id(text)
    except ValueError:
        return False
    return True


def _to_timeouts(stored: str, now: float) -> list[SagaPendingTimeout]:
    timeouts = [
        SagaPendingTimeout(name, timeout.id, _to_datetime(timeout.due_at), now > timeout.due_at + OVERDUE_SECONDS)
        for name, timeout in load_timeouts(stored).items()
    ]
    return sorted(timeouts, key=lambda timeout: timeout.due_at)


def _to_step(row: Row[Any]) -> SagaStep:
    return SagaStep(
        number=row.step,
        at=_to_datetime(row.happened_at),
        outcome=row.outcome,
        function=row.function_name,
        message=SagaMessage(row.topic, row.message_type, row.message_id),
        sent=[SagaMessage(sent["topic"], sent["type"], sent["id"]) for sent in json.loads(row.sent)],
        detail=row.detail,
    )


def _to_datetime(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
