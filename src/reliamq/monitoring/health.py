"""Tracks the health of an application, and runs the background tasks that health checks and gauges need."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import anyio

from reliamq.runtime.tasks import background_tasks
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import otel
from reliamq.telemetry.health import BEAT_SECONDS, SILENT_SECONDS, Health, Pulse
from reliamq.telemetry.registry import tally

__all__ = ["HealthMonitor"]


class HealthMonitor:
    """Keeps the pulses of an application's parts.

    look_out: a function that polls the broker until cancelled, and notes in the given pulse whether the broker answers.
    """

    def __init__(self, poll_gauges: Callable[[Pulse], Awaitable[None]]) -> None:
        self._look_out = poll_gauges
        self._pulses: dict[str, Pulse] = {}  # the pulse of a stopped part stays until the part runs again
        self._beats: dict[object, float] = {}  # when the event loop of each running worker and relay last ran
        self._broker: Pulse | None = None  # this is set only while the broker is being watched
        self._is_asked = False

    def health(self) -> Health:
        """Return the health as it is now.  Any thread may call this."""
        self._is_asked = True
        pulses, beats = [one for one in (*self._pulses.copy().values(), self._broker) if one], self._beats.copy()
        seconds = time.monotonic() - min(beats.values()) if beats else 0.0
        blocked = f"its event loop has not run for {seconds:.0f} s; does an async handler block?"
        not_live = [blocked] if seconds > SILENT_SECONDS else []
        not_live += dict.fromkeys(why for pulse in pulses if (why := pulse.not_live))
        not_ready = (
            [why for pulse in pulses for why in pulse.why_not_ready()] if pulses else ["nothing has started yet"]
        )
        return Health(tuple(not_live), (*not_live, *not_ready), started=bool(beats))

    def expect(self, pulses: Sequence[Pulse]) -> None:
        """Include these pulses in the health from now on, although their parts may take a long time to start."""
        self._pulses |= {pulse.label: pulse for pulse in pulses}

    @asynccontextmanager
    async def running(self, pulses: Sequence[Pulse], stop: anyio.Event) -> AsyncIterator[None]:
        """Watch the event loop while the parts with these pulses run in the `with` block.

        stop: the event that is set when the parts begin to stop.
        """
        self.expect(pulses)
        has_sdk, name = otel.find_metrics(), object()
        self._beats[name] = time.monotonic()  # note a beat now, because the very first handler may block the loop
        try:
            async with background_tasks(self._beat(name), self._watch_if_wanted(has_sdk), _note_stop(pulses, stop)):
                yield
        finally:
            del self._beats[name]
            for pulse in pulses:
                pulse.ended = "it has stopped"

    async def _beat(self, name: object) -> None:
        while True:
            self._beats[name] = time.monotonic()
            await anyio.sleep(BEAT_SECONDS)

    async def _watch_if_wanted(self, has_sdk: bool) -> None:
        """Watch the broker once somebody reads health or gauges.  has_sdk: whether OpenTelemetry reads the gauges."""
        number = os.environ.get(WORKER_NUMBER)
        # Under `reliamq run` the supervisor watches the broker.  With an SDK, the first worker watches it too
        if number is None or (has_sdk and number == "0"):
            while not (self._is_asked or tally.wanted):  # noqa: ASYNC110  # any thread may set these flags
                await anyio.sleep(BEAT_SECONDS)
            await self.watch()

    async def watch(self) -> None:
        """Watch the broker and the outbox until cancelled.  If another task is watching, wait until it ends."""
        while self._broker is not None:  # noqa: ASYNC110  # an event would belong to one event loop
            await anyio.sleep(BEAT_SECONDS)
        self._broker = Pulse("the broker", trouble="it has not answered yet")
        try:
            with otel.quiet():
                await self._look_out(self._broker)
        finally:
            self._broker = None


async def _note_stop(pulses: Sequence[Pulse], stop: anyio.Event) -> None:
    await stop.wait()
    for pulse in pulses:
        pulse.ended = "it is stopping"
