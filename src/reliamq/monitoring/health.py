"""Tracks the liveness and readiness of an application, and runs the background tasks that they and the gauges need."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import anyio

from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import otel
from reliamq.telemetry.health import BEAT_SECONDS, SILENT_SECONDS, Health, Pulse
from reliamq.telemetry.registry import tally

__all__ = ["HealthMonitor"]


class HealthMonitor:
    """Combines the health of an application's components: its consumers, its relay and the broker.

    Args:
        poll_gauges: Polls the broker until cancelled, and records in the given pulse whether it responds.
    """

    def __init__(self, poll_gauges: Callable[[Pulse], Awaitable[None]]) -> None:
        self._poll_gauges = poll_gauges
        self._pulses: dict[str, Pulse] = {}  # a stopped component's pulse stays until the component runs again
        self._heartbeats: dict[object, float] = {}  # when the event loop of each running worker and relay last ran
        self._broker: Pulse | None = None  # set only while the broker is being polled
        self._was_queried = False

    def health(self) -> Health:
        """Return the current health. Any thread may call this."""
        self._was_queried = True
        pulses = [pulse for pulse in (*self._pulses.copy().values(), self._broker) if pulse]
        heartbeats = self._heartbeats.copy()

        not_live = []
        blocked_seconds = time.monotonic() - min(heartbeats.values()) if heartbeats else 0.0
        if blocked_seconds > SILENT_SECONDS:
            not_live.append(f"its event loop has not run for {blocked_seconds:.0f} s; does an async handler block?")
        not_live += dict.fromkeys(reason for pulse in pulses if (reason := pulse.not_live))

        if pulses:
            not_ready = [reason for pulse in pulses for reason in pulse.why_not_ready()]
        else:
            not_ready = ["nothing has started yet"]

        return Health(tuple(not_live), (*not_live, *not_ready), started=bool(heartbeats))

    def register(self, pulses: Sequence[Pulse]) -> None:
        """Include these pulses in the health from now on, even if their components take a long time to start."""
        self._pulses |= {pulse.label: pulse for pulse in pulses}

    @asynccontextmanager
    async def running(self, pulses: Sequence[Pulse], stop: anyio.Event) -> AsyncIterator[None]:
        """Monitor the event loop while some components run in the block.

        Args:
            pulses: The health of the components.
            stop: Set when the components begin to shut down.
        """
        self.register(pulses)
        has_sdk = otel.find_metrics()
        key = object()

        async def record_heartbeat() -> None:
            self._heartbeats[key] = time.monotonic()

        await record_heartbeat()  # right now, because the very first handler may block the loop
        try:
            async with background_tasks(
                poll(record_heartbeat, BEAT_SECONDS), self._watch_on_demand(has_sdk), _mark_stopping(pulses, stop)
            ):
                yield
        finally:
            del self._heartbeats[key]
            for pulse in pulses:
                pulse.ended = "it has stopped"

    async def watch(self) -> None:
        """Poll the broker and the outbox until cancelled. If another task is polling, take over when it ends."""
        while self._broker is not None:  # noqa: ASYNC110  # an event would be bound to one event loop
            await anyio.sleep(BEAT_SECONDS)

        self._broker = Pulse("the broker", trouble="it has not answered yet")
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
            while not (self._was_queried or tally.wanted):  # noqa: ASYNC110  # any thread may set these flags
                await anyio.sleep(BEAT_SECONDS)
            await self.watch()


async def _mark_stopping(pulses: Sequence[Pulse], stop: anyio.Event) -> None:
    await stop.wait()
    for pulse in pulses:
        pulse.ended = "it is stopping"
