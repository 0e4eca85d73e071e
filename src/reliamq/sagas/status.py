"""Counts the open instances of sagas, for the status and the gauges."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.monitoring import DatabaseGauges, Gauge, SagaStatus, Status
from reliamq.monitoring.status import COUNT_TIMEOUT_SECONDS
from reliamq.sagas.queries import SagaQueries
from reliamq.spi import ConfigurationError, NotPermitted
from reliamq.stores import Databases
from reliamq.telemetry import names

__all__ = ["add_saga_status", "saga_gauges", "total_saga_statuses"]


async def add_saga_status(status: Status, queries: SagaQueries, databases: Databases) -> Status:
    """Return a copy of `status` with the open instances of each saga."""
    try:
        by_tenant = await databases.for_each(partial(_count_open, queries), feature="a saga")
    except (NotPermitted, ConfigurationError) as error:  # the rest of the status does not need this table
        return replace(status, saga_errors={None: error})

    errors = {tenant: result for tenant, result in by_tenant.items() if isinstance(result, Exception)}
    return replace(status, sagas=total_saga_statuses(by_tenant), saga_errors=errors)


def saga_gauges(queries: SagaQueries) -> DatabaseGauges:
    """Return the gauges for the number and the age of open instances."""

    async def read(engine: AsyncEngine) -> Sequence[Gauge]:
        gauges: list[Gauge] = []
        for name, status in (await _count_open(queries, engine)).items():
            labels = ((names.SAGA, name),)
            gauges += [(names.OPEN_SAGAS, labels, status.open), (names.SAGA_AGE, labels, status.oldest_seconds or 0)]
        return gauges

    return DatabaseGauges("saga-gauges", (names.OPEN_SAGAS, names.SAGA_AGE), read)


def total_saga_statuses(by_tenant: Mapping[str | None, Mapping[str, SagaStatus] | Exception]) -> dict[str, SagaStatus]:
    """Return the status of each saga over all databases that responded."""
    totals: dict[str, SagaStatus] = {}
    for tenant, statuses in by_tenant.items():
        if isinstance(statuses, Exception):
            continue

        for name, status in statuses.items():
            total = totals.get(name, SagaStatus())
            open_count = total.open + status.open
            age = status.oldest_seconds
            if age is not None and (total.oldest_seconds is None or age > total.oldest_seconds):
                total = replace(status, oldest_tenant=tenant)
            totals[name] = replace(total, open=open_count)

    return totals


async def _count_open(queries: SagaQueries, engine: AsyncEngine) -> Mapping[str, SagaStatus]:
    try:
        async with asyncio.timeout(COUNT_TIMEOUT_SECONDS):
            return await queries.count_open(engine)
    except TimeoutError as error:
        raise TimeoutError(f"the database did not count the sagas within {COUNT_TIMEOUT_SECONDS:g} s") from error
