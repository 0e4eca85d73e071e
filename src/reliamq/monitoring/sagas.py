"""Sets the gauges of open sagas. Those of an unavailable database are removed, as for the outbox."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from reliamq.monitoring.gauges import outbox_delay_factor, poll_source
from reliamq.monitoring.status import SagaStatuses, count_open_sagas
from reliamq.sagas import Saga
from reliamq.stores import Databases
from reliamq.telemetry import names
from reliamq.telemetry.registry import Labels, metrics_registry

__all__ = ["poll_saga_gauges"]

METRICS = (names.OPEN_SAGAS, names.SAGA_AGE)


async def poll_saga_gauges(sagas: Collection[Saga[Any]], create_databases: Callable[[], Databases]) -> None:
    """Keep the gauges of sagas up to date until cancelled, if metrics are being collected. Errors are logged."""
    if not (sagas and metrics_registry.enabled):
        return

    @asynccontextmanager
    async def connect() -> AsyncIterator[Callable[[], Awaitable[SagaStatuses]]]:
        async with create_databases() as databases:
            yield partial(count_open_sagas, databases, sagas)

    try:
        await poll_source("the saga table", connect, _set_gauges, outbox_delay_factor(create_databases()))
    finally:
        metrics_registry.replace(METRICS, ())


def _set_gauges(result: SagaStatuses | Exception) -> None:
    by_tenant: SagaStatuses = {} if isinstance(result, Exception) else result

    gauges: list[tuple[names.Metric, Labels, float]] = []
    for tenant, statuses in by_tenant.items():
        if isinstance(statuses, Exception):
            continue

        tenant_labels: Labels = () if tenant is None else ((names.TENANT, tenant),)
        for name, status in statuses.items():
            labels = ((names.SAGA, name), *tenant_labels)
            gauges += [(names.OPEN_SAGAS, labels, status.open), (names.SAGA_AGE, labels, status.oldest_seconds or 0)]

    metrics_registry.replace(METRICS, gauges)
