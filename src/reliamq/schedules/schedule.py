"""Decides which runs of a schedule are due. All times are whole seconds since the Unix epoch."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Literal, NamedTuple, get_args

from pydantic import BaseModel, ConfigDict

from reliamq.schedules.backlog import Backlog
from reliamq.schedules.times import Times
from reliamq.spi.arguments import check_name, need
from reliamq.topics import Topic

__all__ = ["ON_TIME_SECONDS", "Missed", "Schedule", "ScheduleCursor", "ScheduledRun", "create_topic"]

Missed = Literal["latest", "all", "skip"]
ON_TIME_SECONDS = 60
"""A run counts as missed if no worker has added or started it this long after its due time."""
MAX_RUNS_PER_TRANSACTION = 500


class ScheduledRun(BaseModel):
    """One run of a schedule.

    Attributes:
        schedule: The name of the schedule.
        due_at: The scheduled time, in UTC. The run may start later.
    """

    model_config = ConfigDict(frozen=True, defer_build=True)

    schedule: str
    due_at: datetime


class ScheduleCursor(NamedTuple):
    """Every run up to `done_until` was added or skipped. `rule` is the checksum `Times.rule`."""

    rule: int
    done_until: int


def create_topic(name: str, broker: str | None) -> Topic[ScheduledRun]:
    """Return a topic for a schedule. All runs share one key, so that they are handled sequentially."""
    return Topic(name, ScheduledRun, key=lambda run: run.schedule, source=None, broker=broker, partitions=1)


class Schedule:
    """A cron schedule and the topic of its runs. See `reliamq.Reliamq.every`.

    Attributes:
        group: Its consumer group. The topic has the same name, unless another service owns that topic.
        function: The qualified name of its function.
        backlogs: What this process knows about the queued runs, by tenant.
        is_starting: Whether a worker has started, and has not yet tried to read the progress.
    """

    def __init__(self, name: str, times: Times, missed: Missed, broker: str | None) -> None:
        check_name("every: name", name)
        need(missed in get_args(Missed), f"schedule '{name}': missed", f"one of {get_args(Missed)}", missed)

        self.name = name
        self.times = times
        self.missed = missed
        self.backlogs = defaultdict[str | None, Backlog](Backlog)
        self.is_starting = False
        self.function = ""
        self.group = f"schedule.{name}"
        self.topic = create_topic(self.group, broker)

    def advance(self, progress: ScheduleCursor | None, now: int) -> tuple[Sequence[ScheduledRun], ScheduleCursor]:
        """Return the runs to add now, and the progress to store with them. `progress` is None on the first start."""
        if progress is None:
            return (), ScheduleCursor(self.times.rule, now)

        since = progress.done_until
        # A new expression has no missed runs. The progress does not jump to the present, because workers with the old
        # and the new expression may run side by side, and must not skip each other's runs
        if progress.rule != self.times.rule or self.missed == "skip":
            since = max(since, now - ON_TIME_SECONDS)

        due = self._due(since, now)
        if not due and progress.rule == self.times.rule:
            return (), progress

        runs = [ScheduledRun(schedule=self.name, due_at=datetime.fromtimestamp(moment, UTC)) for moment in due]
        return runs, ScheduleCursor(self.times.rule, max(due, default=since))

    def latest_run(self, progress: ScheduleCursor) -> int | None:
        """Return the time of the last run that was added, or None if the progress is that of a new expression."""
        # Until the first run, the progress is the time of the first start
        return progress.done_until if self.times.includes(progress.done_until) else None

    def _due(self, since: int, now: int) -> Sequence[int]:
        if self.missed == "all":
            return list(islice(self.times.between(since, now), MAX_RUNS_PER_TRANSACTION))
        last = self.times.last_between(since, now)
        return [] if last is None else [last]
