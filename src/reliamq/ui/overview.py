"""Asks broker and database beside the requests, so that the overview is there at once, however much waits."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

import anyio

from reliamq.app import Reliamq
from reliamq.monitoring.gauges import OUTBOX_FACTOR, TENANTS_FACTOR, each_broker, keep_asking
from reliamq.monitoring.status import asking_broker, asking_outbox, asking_tenants, sum_of
from reliamq.operations.audit import audit_all
from reliamq.spi import Finding, GroupStatus, OutboxStatus, Severity
from reliamq.telemetry import otel
from reliamq.ui.background import Background, in_words, unhurried

__all__ = ["Lookout", "Overview"]

SAMPLE_SECONDS, AUDIT_SECONDS, MOST_SAMPLES = 10.0, 300.0, 360
FIRST_SECONDS = 1.5
"""How long a request waits for answers that it has never had."""
OUTBOX, PAUSES = "The outbox", "The list of paused groups"
Asking = AbstractAsyncContextManager[Callable[[], Awaitable[Any]]]


@dataclass(frozen=True, slots=True)
class GroupRow:
    """One group on one topic.  status: None if its broker has not told it.  paused_by: None unless it is paused.

    has_handlers: False for the group of another service, which only that service can pause.
    is_undeclared: every broker has answered, and none knows the group.
    """

    topic: str
    group: str
    status: GroupStatus | None
    paused_by: str | None
    paused_since: datetime | None
    has_handlers: bool
    is_undeclared: bool


@dataclass(frozen=True, slots=True)
class Sample:
    """The sums at one moment.  None: it was not known."""

    at: datetime
    unfinished: int | None
    dead_letters: int | None
    outbox: int | None

    @classmethod
    def of(cls, rows: Sequence[GroupRow], outbox: OutboxStatus | None) -> Sample:
        unfinished = _sum([row.status.unfinished if row.status else None for row in rows])
        dead_letters = _sum([row.status.dead_letters if row.status else None for row in rows])
        return cls(datetime.now(UTC), unfinished, dead_letters, outbox.waiting if outbox else None)


@dataclass(frozen=True, slots=True)
class Overview:
    """What waits now.

    outbox: None unless every outbox has answered.
    troubles: a sentence for each source that does not answer.  findings: None until the audit has answered.
    history: what this process has seen itself, every ten seconds for up to an hour.
    """

    groups: list[GroupRow]
    outbox: OutboxStatus | None
    troubles: list[str]
    findings: list[Finding] | None
    now: Sample
    history: list[Sample]
    can_pause: bool


class Lookout:
    """Keeps the latest answer of each source, or its error, because an old number would hide a growing backlog."""

    def __init__(self, app: Reliamq, background: Background) -> None:
        self._app, self._background, self._specs = app, background, app.specs()
        self._sources = dict(self._all_sources())
        self._answers: dict[str, Any] = {}
        self._findings: Sequence[Finding] | Exception | None = None
        self._history, self._has_all = deque[Sample](maxlen=MOST_SAMPLES), asyncio.Event()
        self._asking = background.start(self._ask_all())
        background.start(self._keep_sampling())
        background.start(self._keep_auditing())

    def _all_sources(self) -> Mapping[str, tuple[Callable[[], Asking], float]]:
        """Return for each source what connects to it, and the factor of the pause after each answer."""
        app = self._app
        sources: dict[str, tuple[Callable[[], Asking], float]] = {
            "The broker" if name is None else f"Broker '{name}'": (partial(asking_broker, backend, specs), 0)
            for name, (backend, specs) in each_broker(app.backend, self._specs).items()
        }
        if app.tenants is not None:
            sources[OUTBOX] = partial(_calmly, asking_tenants, app.settings, app.tenants), TENANTS_FACTOR
        elif app.settings.database is not None:
            sources[OUTBOX] = partial(_calmly, asking_outbox, app.settings), OUTBOX_FACTOR
        return sources | {PAUSES: (partial(_calmly, nullcontext, app.paused), 0)}

    def ask_again(self) -> None:
        """Ask at once, because something was changed.  The next request waits briefly for the new answers."""
        if not self._asking.cancelling() and self._asking.cancel():  # otherwise the page is closing
            self._answers.clear()
            self._asking = self._background.start(self._ask_all())
            self._has_all.clear()

    async def _ask_all(self) -> None:
        missing = set(self._sources)

        def take(name: str, answer: object) -> None:
            self._answers[name] = answer
            missing.discard(name)
            if not missing:
                self._has_all.set()

        with otel.quiet():
            async with anyio.create_task_group() as tasks:
                for name, (connect, factor) in self._sources.items():
                    tasks.start_soon(keep_asking, name.lower(), connect, partial(take, name), factor)
                await anyio.sleep(FIRST_SECONDS)
                self._has_all.set()  # a slow source must not slow down every request

    async def _keep_sampling(self) -> None:
        while True:
            await self._has_all.wait()
            self._history.append(Sample.of(self._rows(), self._outbox()))
            await asyncio.sleep(SAMPLE_SECONDS)

    async def _keep_auditing(self) -> None:
        while True:
            try:
                async with asyncio.timeout(AUDIT_SECONDS):
                    found = await unhurried(audit_all(self._app))
                self._findings = sorted(found, key=lambda one: list(Severity).index(one.severity))
            except Exception as error:  # the page shows it
                self._findings = error
            await asyncio.sleep(SAMPLE_SECONDS if isinstance(self._findings, Exception) else AUDIT_SECONDS)

    async def overview(self) -> Overview:
        await self._has_all.wait()
        findings = list(self._findings) if isinstance(self._findings, Sequence) else None
        can_pause = self._app.settings.database is not None
        rows, outbox = self._rows(), self._outbox()
        now = Sample.of(rows, outbox)
        return Overview(rows, outbox, self._troubles(), findings, now, list(self._history), can_pause)

    def away(self) -> list[str]:
        """Return those of several brokers that did not answer the last question."""
        failed = [name for name, answer in self._answers.items() if isinstance(answer, Exception)]
        return [name for name in failed if name not in (OUTBOX, PAUSES)] if self._app.settings.brokers else []

    def _told(self) -> list[GroupStatus]:
        answers = [answer for name, answer in self._answers.items() if name not in (OUTBOX, PAUSES)]
        return [group for answer in answers if isinstance(answer, Sequence) for group in answer]

    def _rows(self) -> list[GroupRow]:
        told, pauses = {(one.topic, one.group): one for one in self._told()}, self._answers.get(PAUSES)
        own_groups = {handler.group for handler in self._app.handlers}
        brokers = self._sources.keys() - {OUTBOX, PAUSES}
        all_answered = all(isinstance(self._answers.get(name), Sequence) for name in brokers)
        rows = []
        for topic, group in ((spec.name, one.name) for spec in self._specs for one in spec.groups):
            pause = pauses.get(group) if isinstance(pauses, Mapping) else None
            status = told.get((topic, group))
            row = GroupRow(
                topic,
                group,
                status,
                paused_by=pause and pause.by,
                paused_since=pause and pause.since,
                has_handlers=group in own_groups,
                is_undeclared=status is None and all_answered,
            )
            rows.append(row)
        return rows

    def _outbox(self) -> OutboxStatus | None:
        answer = self._answers.get(OUTBOX)
        if isinstance(answer, Mapping) and all(isinstance(one, OutboxStatus) for one in answer.values()):
            return sum_of(answer)
        return answer if isinstance(answer, OutboxStatus) else None

    def _troubles(self) -> list[str]:
        answers = {**self._answers, "The audit": self._findings}
        if isinstance(tenants := answers.get(OUTBOX), Mapping):
            answers |= {f"The outbox of tenant '{name}'": answer for name, answer in tenants.items()}
        failed = [
            f"{name} cannot be read: {in_words(one)}" for name, one in answers.items() if isinstance(one, Exception)
        ]
        return [*failed, *(f"{name} has not answered yet." for name in self._sources if name not in answers)]


@asynccontextmanager
async def _calmly(asking: Callable[..., Asking], *arguments: object) -> AsyncIterator[Callable[[], Awaitable[Any]]]:
    """Connect to a database so that a cancellation lets the current question end first."""
    async with asking(*arguments) as ask:
        yield lambda: unhurried(ask())


def _sum(numbers: Sequence[int | None]) -> int | None:
    return None if None in numbers else sum(filter(None, numbers))
