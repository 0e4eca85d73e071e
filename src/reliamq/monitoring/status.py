"""Reads consumer lag from the brokers, and the backlog and the paused groups from the databases."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from reliamq.brokers import Brokers
from reliamq.brokers.groups import UncheckedGroup, find_other_groups
from reliamq.monitoring.checks import CheckContext, ListChecks, read_pauses, run_checks
from reliamq.monitoring.findings import mark_cut_off
from reliamq.monitoring.migration import MigrationStatus
from reliamq.settings import TableSettings
from reliamq.spi import (
    Finding,
    GroupStatus,
    OutboxStatus,
    TopicSpec,
)
from reliamq.stores import Databases
from reliamq.stores.pauses import Paused

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = [
    "COUNT_TIMEOUT_SECONDS",
    "OutboxStatuses",
    "SagaStatus",
    "Status",
    "count_outbox",
    "open_status_reader",
    "read_outbox_statuses",
    "total_status",
]

COUNT_TIMEOUT_SECONDS = 60.0
LISTING_SECONDS = 30.0
"""How long a reader reuses the list of other groups, for which it needs a new connection."""
FINDINGS_SECONDS = 10.0
"""How long a reader reuses the findings of the checks."""

OutboxStatuses = Mapping[str | None, OutboxStatus | Exception]
"""The status of each outbox, as `reliamq.stores.Databases.for_each` returns it."""


@dataclass(frozen=True, slots=True)
class SagaStatus:
    """The open instances of one saga.

    Attributes:
        open: How many instances have started and not completed.
        oldest_id: The id of the one that started first, or None if none is open.
        oldest_seconds: The time since its start, by the database's clock.
        oldest_tenant: Its tenant, if the application has tenants.
    """

    open: int = 0
    oldest_id: str | None = None
    oldest_seconds: float | None = None
    oldest_tenant: str | None = None


@dataclass(frozen=True, slots=True)
class Status:
    """The backlog of an application.

    Attributes:
        groups: The status of each group that is declared on the broker, or None if the backend cannot report it.
        undeclared: The topic and name of each group that is not declared yet. The application declares these groups
            when it first starts.
        outbox: The status of the outbox, or None if no database is configured. It includes the rows of other
            applications, but not sent rows that are kept. With tenants, it is the total of those that responded.
        tenants: The status of each tenant's outbox, or the error from its database. None without tenants.
        away: With several brokers, the error of each one that did not report its status, by name. The groups of such a
            broker are omitted.
        paused: The paused groups by name, or None if they cannot be read from the database.
        sagas: For each saga by name, the number `open` of its open instances, and the `oldest_id`, `oldest_seconds`
            and `oldest_tenant` of the oldest one. With tenants, these cover the databases that responded.
        saga_errors: The error of each database whose sagas could not be counted, by tenant. The key is None without
            tenants.
        unchecked: The other groups that the brokers have for the application's topics, and the topics whose list of
            groups is incomplete.
        findings: What earlier deployments have left behind, and the declarations that have no effect.
        migration: The progress of the move from `previous_broker`, or None without that setting.
    """

    groups: Sequence[GroupStatus] | None
    undeclared: Sequence[tuple[str, str]]
    outbox: OutboxStatus | None
    tenants: Mapping[str, OutboxStatus | Exception] | None = None
    away: Mapping[str, Exception] = field(default_factory=dict)
    paused: Mapping[str, Paused] | None = field(default_factory=dict)
    sagas: Mapping[str, SagaStatus] = field(default_factory=dict)
    saga_errors: Mapping[str | None, Exception] = field(default_factory=dict)
    unchecked: Sequence[UncheckedGroup] = ()
    findings: Sequence[Finding] = ()
    migration: MigrationStatus | None = None


@asynccontextmanager
async def open_status_reader(
    brokers: Brokers,
    specs: Sequence[TopicSpec],
    databases: Databases,
    list_checks: ListChecks,
    hooks: Sequence[Callable[[Status, Databases], Awaitable[Status]]],
) -> AsyncIterator[Callable[[], Awaitable[Status]]]:
    """Yield a function that returns the status of an application, and close `databases` afterwards.

    Each of `hooks` adds the fields of a feature. Do not call the function again after it has raised.
    """
    unchecked: Sequence[UncheckedGroup] = ()
    listed_at = -math.inf
    findings: Sequence[Finding] = ()
    checked_at = -math.inf

    async def read() -> Status:
        nonlocal unchecked, listed_at, findings, checked_at
        broker_status = await read_brokers()
        if time.monotonic() >= listed_at + LISTING_SECONDS:
            available = [its for name, (_, its) in brokers.split(specs).items() if name not in broker_status.errors]
            unchecked = tuple(await find_other_groups(brokers, list(chain.from_iterable(available))))
            listed_at = time.monotonic()

        paused = await read_pauses(specs, databases)
        outboxes = await read_outbox_statuses(databases)
        if time.monotonic() >= checked_at + FINDINGS_SECONDS:
            findings = tuple(await run_checks(list_checks, CheckContext(databases, paused or {}, broker_status.errors)))
            checked_at = time.monotonic()

        tenants = None
        if databases.has_tenants:
            tenants = {name: status for name, status in outboxes.items() if name is not None}

        outbox = total_status(outboxes) if databases.has_outbox else None
        status = Status(
            broker_status.groups and mark_cut_off(broker_status.groups, findings),
            broker_status.undeclared,
            outbox,
            tenants,
            broker_status.errors,
            paused,
            unchecked=unchecked,
            findings=findings,
        )

        for hook in hooks:
            status = await hook(status, databases)
        return status

    async with brokers.open_status(specs) as read_brokers, databases:
        yield read


async def read_outbox_statuses(databases: Databases) -> OutboxStatuses:
    """Return the status of each outbox.

    Raises OSError or a SQLAlchemy error if a single database fails, and a ReliamqError if the tenants cannot be listed.
    """
    if not databases.has_outbox:
        return {}
    return await databases.for_each(partial(count_outbox, tables=databases.settings.tables))


def total_status(outboxes: OutboxStatuses) -> OutboxStatus:
    """Return the combined status of the outboxes that responded."""
    if isinstance(single := outboxes.get(None), OutboxStatus):
        return single

    statuses = [status for status in outboxes.values() if isinstance(status, OutboxStatus)]
    ages = [status.oldest_seconds for status in statuses if status.oldest_seconds is not None]

    return OutboxStatus(
        waiting=sum(status.waiting for status in statuses),
        parked=sum(status.parked for status in statuses),
        oldest_seconds=max(ages, default=None),
        retrying=sum(status.retrying for status in statuses),
        attempts=max((status.attempts for status in statuses), default=0),
    )


async def count_outbox(engine: AsyncEngine, tables: TableSettings) -> OutboxStatus:
    """Return the status of one outbox, without its kept rows."""
    from reliamq.outbox import SqlOutboxStore  # it loads SQLAlchemy

    store = SqlOutboxStore(engine, keep=timedelta(0), tables=tables)  # kept rows are too many to count
    try:
        async with asyncio.timeout(COUNT_TIMEOUT_SECONDS):
            return await store.status()
    except TimeoutError as error:
        raise TimeoutError(f"the database did not count the outbox within {COUNT_TIMEOUT_SECONDS:g} s") from error
