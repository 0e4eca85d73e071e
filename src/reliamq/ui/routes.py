"""Lists every address of the page, with its parameters and its answer.  HTML, JSON and OpenAPI all follow this list."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal

from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.spi import ConfigurationError
from reliamq.ui.access import User
from reliamq.ui.background import Background
from reliamq.ui.failures import FailureGroups, FailureList, Paged, groups_in, list_in
from reliamq.ui.filters import Filter, Question
from reliamq.ui.jobs import Count, Job, Jobs, Order, count_in
from reliamq.ui.message import Whereabouts, WhichMessage, whereabouts
from reliamq.ui.overview import Lookout, Overview
from reliamq.ui.readings import Readings

__all__ = ["ROUTES", "Answers", "JobList", "Route", "Switched"]


class WhichJob(Question):
    id: str


class WhichGroup(Question):
    group: str


@dataclass(frozen=True, slots=True)
class JobList:
    """The jobs that this process has run, the latest first."""

    jobs: list[Job]


@dataclass(frozen=True, slots=True)
class Switched:
    """Says whether a group is paused now.  Its workers hear it within a few seconds."""

    group: str
    is_paused: bool


class Answers:
    """Answers the requests for one application.  Make it in the event loop, because it starts to watch at once."""

    def __init__(self, app: Reliamq, background: Background) -> None:
        self._app, self._lookout, self._readings = app, Lookout(app, background), Readings(app, background)
        self._jobs = Jobs(app, background, self._changed)

    def _changed(self) -> None:
        self._readings.forget()
        self._lookout.ask_again()

    async def overview(self, question: Question, user: User) -> Overview:
        """Show what waits in each group and in the outbox, and what the audit finds."""
        return await self._lookout.overview()

    async def failures(self, wanted: Filter, user: User) -> FailureGroups:
        """Show the failures in groups by error and handler."""
        return groups_in(await self._readings.so_far(wanted), wanted, self._lookout.away())

    async def messages(self, wanted: Paged, user: User) -> FailureList:
        """List the failed messages that match."""
        return list_in(await self._readings.so_far(wanted), wanted, self._lookout.away())

    async def message(self, which: WhichMessage, user: User) -> Whereabouts:
        """Show one message, and where it is."""
        return await whereabouts(self._app, which, user)

    async def order(self, order: Order, user: User) -> Count | Job:
        """Count the messages to replay, requeue or drop; with `until`, start a job that does it."""
        return await self._count(order) if order.until is None else self._jobs.start(order, user.name)

    async def _count(self, order: Order) -> Count:
        counted = count_in(await self._readings.whole(order), order)
        if counted.count >= len(order.only):
            return counted
        self._readings.forget()  # a selected message may have failed after the reading
        return count_in(await self._readings.whole(order), order)

    async def jobs(self, question: Question, user: User) -> JobList:
        """List the jobs."""
        return JobList(list(self._jobs))

    async def job(self, which: WhichJob, user: User) -> Job:
        """Show how far a job is."""
        return self._jobs.named(which.id)

    async def cancel(self, which: WhichJob, user: User) -> Job:
        """Cancel a job.  What it has done stays done."""
        return self._jobs.cancel(which.id, user.name)

    async def pause(self, which: WhichGroup, user: User) -> Switched:
        """Pause a group on all its workers.  Running handlers finish."""
        return await self._switch(self._app.pause(which.group, by=user.name), Switched(which.group, True))

    async def resume(self, which: WhichGroup, user: User) -> Switched:
        """Let a paused group go on."""
        return await self._switch(self._app.resume(which.group, by=user.name), Switched(which.group, False))

    async def _switch(self, switching: Awaitable[object], result: Switched) -> Switched:
        try:
            await switching
        except ConfigurationError as error:
            raise HTTPException(400, f"Nothing was done: {error}") from error
        self._lookout.ask_again()
        return result


@dataclass(frozen=True, slots=True)
class Route:
    """One address.  Every POST changes something.  answer: the method of `Answers` that takes the question."""

    method: Literal["GET", "POST"]
    path: str
    answer: Callable[[Answers, Any, User], Awaitable[Any]]
    question: type[Question]
    result: Any


# All are in one folder, so that relative links work below any path, and behind a proxy that changes it
ROUTES = (
    Route("GET", "/", Answers.overview, Question, Overview),
    Route("GET", "/failures", Answers.failures, Filter, FailureGroups),
    Route("GET", "/messages", Answers.messages, Paged, FailureList),
    Route("GET", "/message", Answers.message, WhichMessage, Whereabouts),
    Route("GET", "/jobs", Answers.jobs, Question, JobList),
    Route("POST", "/jobs", Answers.order, Order, Count | Job),
    Route("GET", "/job", Answers.job, WhichJob, Job),
    Route("POST", "/cancel", Answers.cancel, WhichJob, Job),
    Route("POST", "/pause", Answers.pause, WhichGroup, Switched),
    Route("POST", "/resume", Answers.resume, WhichGroup, Switched),
)
