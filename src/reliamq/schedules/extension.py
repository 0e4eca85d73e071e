"""Connects schedules to the application."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from typing import Any

from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.handlers import Backoff, Effects
from reliamq.handlers.backoff import DEFAULT_RETRY
from reliamq.handlers.factories import Factories
from reliamq.handlers.functions import label_of
from reliamq.schedules.functions import effects_for, taking_the_run
from reliamq.schedules.runner import running_schedules
from reliamq.schedules.schedule import Missed, Schedule, create_topic
from reliamq.schedules.times import Times
from reliamq.spi import ConfigurationError

__all__ = ["ScheduleExtension"]


class ScheduleExtension(Extension):
    """Registers scheduled functions as handlers, and adds their due runs to the outbox.

    Args:
        app: The application.
        schedules: Receives its schedules, by the name of their topic.
    """

    def __init__(self, app: AppContext, schedules: dict[str, Schedule]) -> None:
        self._app = app
        self._schedules = schedules

    def add(
        self,
        function: Callable[..., Any],
        times: Times,
        *,
        missed: Missed,
        name: str | None,
        effects: Effects | None,
        timeout: timedelta,
        retry: Backoff | None,
        broker: str | None,
        provided: Sequence[type],
        factories: Factories,
    ) -> None:
        """Register a scheduled function. See `reliamq.Reliamq.every`."""
        label = label_of(function)  # rejects anything that is not a function, and so has no name
        schedule = Schedule(function.__name__ if name is None else name, times, missed, broker)
        schedule.function = label
        topic = schedule.topic
        if topic.name in self._app.topics:
            raise ConfigurationError(f"there is a topic '{topic.name}' already; give the schedule another name=…")

        handler = self._app.handler_factory.create(
            taking_the_run(function, schedule),
            topic=topic,
            group=schedule.group,
            effects=effects_for(function, provided, factories) if effects is None else effects,
            concurrency=1,
            timeout=timeout,
            retry=DEFAULT_RETRY if retry is None else retry,
            provided=provided,
            factories=factories,
        )

        self._app.add_handler(handler)
        self._schedules[topic.name] = schedule

    def move(self, old: str, new: str) -> None:
        """Give the schedule of the topic `old` the topic `new`, while the application is closed."""
        if old == new:
            return

        schedule = self._schedules[old]
        schedule.topic = create_topic(new, schedule.topic.broker)
        self._schedules[new] = self._schedules.pop(old)
        self._app.replace_topic(old, schedule.topic)

    def internal_topics(self) -> Collection[str]:
        return self._schedules.keys()

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[object]:
        # Only the workers that handle a schedule add its runs. Otherwise, missed runs would pile up on the broker
        schedules = [schedule for schedule in self._schedules.values() if worker.runs_group(schedule.group)]
        return running_schedules(schedules, worker.databases, worker.settings, worker.clock, worker.is_held)
