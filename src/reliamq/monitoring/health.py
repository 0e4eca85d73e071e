"""Tracks the liveness and readiness of an application, and runs the background tasks that they and the gauges need."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import anyio

from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.waits import Reason
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import otel
from reliamq.telemetry.health import HEARTBEAT_SECONDS, LIVENESS_TIMEOUT, ComponentHealth, Health
from reliamq.telemetry.registry import metrics_registry

__all__ = ["APPLICATION_LABEL", "NOT_STARTED", "HealthMonitor"]

APPLICATION_LABEL = "the application"
NOT_STARTED = "nothing has started yet"


class HealthMonitor:
    """Combines the health of an application's components: its consumers, its relay and the broker.

    Args:
        poll_gauges: Polls the broker until cancelled, and records in its argument whether it responds.
        get_warnings: Returns `Health.warnings`, in any thread.
    """

    def __init__(
        self, poll_gauges: Callable[[ComponentHealth], Awaitable[None]], get_warnings: Callable[[], Sequence[str]]
    ) -> None:
        self._get_warnings = get_warnings
        self._poll_gauges = poll_gauges
        self._startups: dict[str, ComponentHealth] = {}  # a failed one stays until the next with its label
        self._components: dict[str, ComponentHealth] = {}  # a stopped component stays until it runs again
        self._heartbeats: dict[object, float] = {}  # when the event loop of each running worker and relay last ran
        self._broker: ComponentHealth | None = None  # set only while the broker is being polled
        self._was_queried = False

    def health(self) -> Health:
        """Return the current health. Any thread may call this."""
        self._was_queried = True
        components = self._all_components()
        heartbeats = self._heartbeats.copy()

        not_live = []
        blocked_seconds = time.monotonic() - min(heartbeats.values()) if heartbeats else 0.0
        if blocked_seconds > LIVENESS_TIMEOUT:
            not_live.append(f"its event loop has not run for {blocked_seconds:.0f} s; does an async handler block?")
        not_live += dict.fromkeys(reason for component in components if (reason := component.not_live))

        if components:
            not_ready = [str(wait) for component in components if (wait := component.unready_wait())]
        else:
            not_ready = [NOT_STARTED]

        return Health(
            tuple(not_live), (*not_live, *not_ready), started=bool(heartbeats), warnings=tuple(self._get_warnings())
        )

    def _all_components(self) -> list[ComponentHealth]:
        startups = self._startups.copy()
        if self._heartbeats:  # a standalone worker or relay stays ready if its application opens, or fails to
            startups.pop(APPLICATION_LABEL, None)
        return list(filter(None, [*startups.values(), *self._components.copy().values(), self._broker]))

    def add_startup(self, startup: ComponentHealth) -> None:
        """Include the startup of the application, a worker or a relay, from its first step on."""
        self._startups[startup.label] = startup

    def remove_startup(self, startup: ComponentHealth) -> None:
        """Forget a startup, unless it has failed."""
        if self._startups.get(startup.label) is startup and Reason.STARTUP_FAILED not in startup.waits:
            del self._startups[startup.label]

    @asynccontextmanager
    async def running(self, components: Sequence[ComponentHealth], stop: anyio.Event) -> AsyncIterator[None]:
        """Monitor the event loop while some components run in the block.

        Args:
            components: The health of the components.
            stop: Set when the components begin to shut down.
        """
        self._components |= {component.label: component for component in components}
        has_sdk = otel.find_metrics()
        key = object()

        async def record_heartbeat() -> None:
            self._heartbeats[key] = time.monotonic()

        await record_heartbeat()  # right now, because the very first handler may block the loop
        try:
            async with background_tasks(
                poll(record_heartbeat, HEARTBEAT_SECONDS),
                self._watch_on_demand(has_sdk),
                _mark_stopping(components, stop),
            ):
                yield
        finally:
            del self._heartbeats[key]
            for component in components:
                component.waits.add(Reason.STOPPED)

    async def watch(self) -> None:
        """Poll the broker and the outbox until cancelled. If another task is polling, take over when it ends."""
        while self._broker is not None:  # noqa: ASYNC110  # an event would be bound to one event loop
            await anyio.sleep(HEARTBEAT_SECONDS)

        self._broker = ComponentHealth("the broker", reason=Reason.BROKER_UNCHECKED)
        try:
            with otel.quiet():
                await self._poll_gauges(self._broker)
        finally:
            self._broker = None

    async def _watch_on_demand(self, has_sdk: bool) -> None:
        """Start polling once the health or the gauges are read. `has_sdk` is True if OpenTelemetry reads the gauges."""
        worker_number = os.environ.get(WORKER_NUMBER)

        # Under `reliamq run`, the supervisor polls. With an SDK, so does the first worker
        if worker_number is None or (has_sdk and worker_number == "0"):
            while not (self._was_queried or metrics_registry.enabled):  # noqa: ASYNC110  # any thread may set these flags
                await anyio.sleep(HEARTBEAT_SECONDS)
            await self.watch()


async def _mark_stopping(components: Sequence[ComponentHealth], stop: anyio.Event) -> None:
    await stop.wait()
    for component in components:
        component.waits.add(Reason.STOPPING)
