"""Asks broker and database beside the requests, so that the overview is there at once, however much waits."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

import anyio

from reliamq.app import Reliamq
from reliamq.app.auditing import audit_all
from reliamq.app.lookout import OUTBOX_FACTOR, TENANTS_FACTOR, each_broker, keep_asking
from reliamq.app.status import asking_broker, asking_outbox, asking_tenants, sum_of
from reliamq.spi import Finding, GroupStatus, OutboxStatus, Severity
from reliamq.telemetry import otel
from reliamq.ui.background import Background, in_words

__all__ = ["Lookout", "Overview"]

SAMPLE_SECONDS, AUDIT_SECONDS, MOST_SAMPLES = 10.0, 300.0, 360
FIRST_SECONDS = 1.5
"""How long a request waits for answers that it has never had."""
OUTBOX, PAUSES = "The outbox", "The list of paused groups"


@dataclass(frozen=True, slots=True)
class GroupRow:
    """One group on one topic.  status: None if its broker has not told it.  paused_by: None unless it is paused."""

    topic: str
    group: str
    status: GroupStatus | None
    paused_by: str | None
    paused_since: datetime | None


@dataclass(frozen=True, slots=True)
class Sample:
    """The sums at one moment.  None: it was not known."""

    at: datetime
    unfinished: int | None
    dead_letters: int | None
    outbox: int | None


@dataclass(frozen=True, slots=True)
class Overview:
    """What waits now.

    troubles: a sentence for each source that does not answer.  findings: None until the audit has answered.
    history: what this process has seen itself, every ten seconds for up to an hour.
    """

    groups: list[GroupRow]
    outbox: OutboxStatus | None
    troubles: list[str]
    findings: list[Finding] | None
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

    def _all_sources(self) -> Mapping[str, tuple[Callable[[], Any], float]]:
        """Return for each source what connects to it, and the factor of the pause after each answer."""
        app = self._app
        sources: dict[str, tuple[Callable[[], Any], float]] = {
            "The broker" if name is None else f"Broker '{name}'": (partial(asking_broker, backend, specs), 0)
            for name, (backend, specs) in each_broker(app.backend, self._specs).items()
        }
        if app.tenants is not None:
            sources[OUTBOX] = partial(asking_tenants, app.settings, app.tenants), TENANTS_FACTOR
        elif app.settings.database is not None:
            sources[OUTBOX] = partial(asking_outbox, app.settings), OUTBOX_FACTOR
        return sources | {PAUSES: (partial(nullcontext, app.paused), 0)}

    def ask_again(self) -> None:
        """Ask at once, because something was changed.  The next request waits briefly for the new answers."""
        if self._asking.cancel():  # otherwise the page is closing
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
        await self._has_all.wait()
        while True:
            groups, outbox = self._told(), self._outbox()
            is_whole = all(isinstance(self._answers.get(name), Sequence) for name in self._brokers)
            unfinished = sum(one.unfinished for one in groups) if is_whole else None
            dead = sum(one.dead_letters or 0 for one in groups) if is_whole else None
            self._history.append(
                Sample(datetime.now(UTC), unfinished, dead, None if outbox is None else outbox.waiting)
            )
            await asyncio.sleep(SAMPLE_SECONDS)

    async def _keep_auditing(self) -> None:
        while True:
            try:
                self._findings = sorted(await audit_all(self._app), key=lambda one: list(Severity).index(one.severity))
            except Exception as error:  # the page shows it
                self._findings = error
            await asyncio.sleep(SAMPLE_SECONDS if isinstance(self._findings, Exception) else AUDIT_SECONDS)

    async def overview(self) -> Overview:
        await self._has_all.wait()
        findings = list(self._findings) if isinstance(self._findings, Sequence) else None
        can_pause = self._app.settings.database is not None
        return Overview(self._rows(), self._outbox(), self._troubles(), findings, list(self._history), can_pause)

    @property
    def _brokers(self) -> list[str]:
        return [name for name in self._sources if name not in (OUTBOX, PAUSES)]

    def _told(self) -> list[GroupStatus]:
        answers = [self._answers.get(name) for name in self._brokers]
        return [group for answer in answers if isinstance(answer, Sequence) for group in answer]

    def _rows(self) -> list[GroupRow]:
        told, pauses = {(one.topic, one.group): one for one in self._told()}, self._answers.get(PAUSES)
        rows = []
        for topic, group in ((spec.name, one.name) for spec in self._specs for one in spec.groups):
            pause = pauses.get(group) if isinstance(pauses, Mapping) else None
            rows.append(GroupRow(topic, group, told.get((topic, group)), pause and pause.by, pause and pause.since))
        return rows

    def _outbox(self) -> OutboxStatus | None:
        answer = self._answers.get(OUTBOX)
        return sum_of(answer) if isinstance(answer, Mapping) else answer if isinstance(answer, OutboxStatus) else None

    def _troubles(self) -> list[str]:
        answers = {**self._answers, "The audit": self._findings}
        if isinstance(tenants := answers.get(OUTBOX), Mapping):
            answers |= {f"The outbox of tenant '{name}'": answer for name, answer in tenants.items()}
        failed = [
            f"{name} cannot be read: {in_words(one)}" for name, one in answers.items() if isinstance(one, Exception)
        ]
        return [*failed, *(f"{name} has not answered yet." for name in self._sources if name not in answers)]
