"""Connects reliamq's own features to the application, through `reliamq.app.extensions`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

from reliamq.app.extensions import Extension, Listener, Parameter, PublishedBatch, WorkerContext
from reliamq.schedules import Schedule
from reliamq.schedules.runner import running_schedules
from reliamq.stores.pauses import polling_pauses
from reliamq.telemetry.publishing import SendMetrics
from reliamq.telemetry.registry import metrics_registry
from reliamq.tenancy.context import TENANT_PARAMETERS

__all__ = ["PauseExtension", "PublishMetricsExtension", "ScheduleExtension", "TenantExtension"]


class ScheduleExtension(Extension):
    """Adds the due runs of the application's schedules to the outbox."""

    def __init__(self, schedules: Mapping[str, Schedule]) -> None:
        self._schedules = schedules

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[object]:
        # Only the workers that handle a schedule add its runs. Otherwise, missed runs would pile up on the broker
        schedules = [schedule for group, schedule in self._schedules.items() if group in worker.pause_states]
        return running_schedules(schedules, worker.databases, worker.settings, worker.environment.clock)


class PauseExtension(Extension):
    """Polls the database for paused groups (C16). The same poll shows whether the database is reachable."""

    @asynccontextmanager
    async def running(self, worker: WorkerContext) -> AsyncIterator[None]:
        url = worker.settings.database
        monitor = worker.database_monitor

        async with AsyncExitStack() as stack:
            if url is not None and worker.environment.polls_pauses:
                polling = polling_pauses(worker.settings, worker.pause_states, monitor.record_response)
                await stack.enter_async_context(polling)

                if not url.startswith("sqlite"):  # a local file is equally reachable for every worker
                    await stack.enter_async_context(monitor.running(url))

            yield


class PublishMetricsExtension(Extension):
    """Counts published messages, if metrics are being collected."""

    def listener(self) -> Listener | None:
        if not metrics_registry.enabled:
            return None

        metrics = SendMetrics()

        def record(batch: PublishedBatch) -> None:
            metrics.record(batch.system, batch.messages, batch.outcomes, batch.seconds)

        return Listener(published=record)


class TenantExtension(Extension):
    """Lets handlers take the `Tenant` of their message."""

    def parameters(self) -> Mapping[type, Parameter]:
        return TENANT_PARAMETERS
