"""Runs the consumers of a worker, and replaces those of a topic on request."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import anyio

from reliamq.consuming.consumer import Consumer
from reliamq.runtime.polling import poll
from reliamq.telemetry.health import HEARTBEAT_SECONDS

__all__ = ["RestartingConsumers"]

STARTUP_SECONDS = 15.0
STARTUP_POLL_SECONDS = 0.02


class RestartingConsumers:
    """The consumers of one worker.

    Args:
        stop: Ends all consumers.
    """

    def __init__(self, stop: anyio.Event) -> None:
        self._stop = stop
        self._running: dict[anyio.Event, tuple[str, Consumer]] = {}  # with its topic, by the event that stops it
        self._unfinished = 0
        self._finished = anyio.Event()

    def restart(self, topic: str) -> None:
        """Stop the consumers of a topic as in a shutdown (C8), and then start new ones."""
        for stop, (its_topic, _) in self._running.items():
            if its_topic == topic:
                stop.set()

    async def run(self, consumers: Iterable[tuple[str, Callable[[], Consumer]]]) -> None:
        """Run a consumer for each topic and factory, until the worker stops."""
        first = [(topic, create, create()) for topic, create in consumers]  # so that an error is not in a group

        async with anyio.create_task_group() as tasks:
            self._unfinished = len(first)
            if first:
                tasks.start_soon(partial(poll, self._beat, HEARTBEAT_SECONDS, stop=self._finished))
            for topic, create, consumer in first:
                tasks.start_soon(self._keep_running, topic, create, consumer)

            await self._follow_startup([consumer for _, _, consumer in first])
            await self._stop.wait()
            for stop in self._running:
                stop.set()

    async def _follow_startup(self, consumers: list[Consumer]) -> None:
        """Notice at once when the consumers are ready, instead of with the next beat."""
        with anyio.move_on_after(STARTUP_SECONDS):
            while consumers and not self._stop.is_set():
                with anyio.move_on_after(STARTUP_POLL_SECONDS):
                    await self._stop.wait()
                consumers = [consumer for consumer in consumers if not consumer.update_readiness()]

    async def _beat(self) -> None:
        """One timer serves all consumers, so that a quiet one never wakes the event loop."""
        for _, consumer in self._running.values():
            consumer.beat()

    async def _keep_running(self, topic: str, create: Callable[[], Consumer], consumer: Consumer) -> None:
        while not self._stop.is_set():
            stop = anyio.Event()
            self._running[stop] = topic, consumer
            try:
                await consumer.run(stop)
            finally:
                del self._running[stop]

            if not self._stop.is_set():
                consumer = create()

        self._unfinished -= 1
        if not self._unfinished:
            self._finished.set()
