"""Polls the broker and the database in the background, so that the overview loads instantly under any backlog."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from typing import Any

import anyio

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.brokers import brokers_of
from reliamq.brokers.groups import UncheckedGroup, find_other_groups
from reliamq.deployment.migration.extension import MigrationExtension
from reliamq.deployment.registry.service import service_name
from reliamq.history.reconciliation.losses import read_losses
from reliamq.history.results import ReconciliationStatus
from reliamq.monitoring import (
    MigrationStatus,
    Status,
    open_group_reader,
    outbox_delay_factor,
    poll_source,
    read_outbox_statuses,
    total_status,
)
from reliamq.monitoring.ages import list_gaps
from reliamq.monitoring.checks import read_findings
from reliamq.monitoring.findings import known_lag, mark_cut_off, merge_findings
from reliamq.runtime.polling import poll
from reliamq.spi import Finding, GroupStatus, OutboxStatus, Severity
from reliamq.stores import Databases
from reliamq.telemetry import otel
from reliamq.ui.activity import Totals
from reliamq.ui.audit import AuditPoller
from reliamq.ui.background import BackgroundTasks, describe_cause, with_grace_period
from reliamq.ui.formats import sum_if_known
from reliamq.ui.system.registry import Registrations, read_registry
from reliamq.ui.system.results import DataLoss, ServiceProblem

__all__ = ["GroupRow", "GroupSample", "Overview", "OverviewPoller"]


SAMPLE_SECONDS = 10.0
MAX_SAMPLES = 360
FIRST_RESULT_WAIT_SECONDS = 1.5
"""How long a request waits for sources that have not responded yet."""
DEPLOYMENT_DELAY_FACTOR = 20
"""Counting the rows of a former topic reads a whole table, so it may take only a small part of the time."""
RECONCILIATION_GRACE = timedelta(minutes=5)
"""The reconciliation status is out of date after this time plus three times `reconcile.every`."""

# The labels of the sources other than the lag on a broker
OUTBOX = "The outbox"
PAUSES = "The list of paused groups"
RECONCILIATION = "The reconciliation status"
OTHER_GROUPS = "The list of other services' groups"
DEPLOYMENT = "The state of the deployment"
LOSSES = "The record of data losses"
REGISTRY = "The list of processes"
OTHER_SOURCES = (OUTBOX, PAUSES, RECONCILIATION, OTHER_GROUPS, DEPLOYMENT, LOSSES, REGISTRY)
SLOW_SOURCES = (OTHER_GROUPS, DEPLOYMENT, REGISTRY)

Connect = Callable[[], AbstractAsyncContextManager[Callable[[], Awaitable[Any]]]]
"""Connects to a source, and provides a function that reads its current state."""


@dataclass(frozen=True, slots=True)
class GroupRow:
    """One consumer group on one topic.

    Attributes:
        status: Null if the broker has not reported the group.
        paused_by: Null unless the group is paused.
        has_handlers: False for the group of another service, which only that service can pause.
        is_undeclared: Whether every broker has responded, and none of them knows the group.
    """

    topic: str
    group: str
    status: GroupStatus | None
    paused_by: str | None
    paused_since: datetime | None
    has_handlers: bool
    is_undeclared: bool

    @property
    def lag(self) -> int | None:
        return None if self.status is None else known_lag(self.status)


@dataclass(frozen=True, slots=True)
class Sample:
    """The total consumer lag, dead letters and outbox backlog at one time. Null means unknown."""

    at: datetime
    unfinished: int | None
    dead_letters: int | None
    outbox: int | None

    @classmethod
    def of(cls, rows: Sequence[GroupRow], outbox: OutboxStatus | None) -> Sample:
        lag = sum_if_known([row.lag for row in rows])
        dead_letters = sum_if_known([row.status.dead_letters if row.status else None for row in rows])
        return cls(datetime.now(UTC), lag, dead_letters, outbox.waiting if outbox else None)


@dataclass(frozen=True, slots=True)
class GroupSample:
    """The lag of one consumer group at one time. Null means unknown.

    Attributes:
        oldest_seconds: The age of its oldest pending message, or 0 if there is none.
    """

    at: datetime
    lag: int | None
    oldest_seconds: float | None

    @classmethod
    def of(cls, status: GroupStatus | None, at: datetime) -> GroupSample:
        if status is None or known_lag(status) is None:
            return cls(at, None, None)
        return cls(at, status.unfinished, status.oldest_seconds if status.unfinished else 0)


@dataclass(frozen=True, slots=True)
class Overview:
    """The current state of the consumer groups and the outbox.

    Attributes:
        outbox: Null unless every outbox has responded.
        troubles: An error message for each source that is unavailable.
        findings: Null until the audit has finished.
        history: The samples of this process, taken every ten seconds for up to an hour.
        reconciliation: The latest result of continuous reconciliation. Null if there is none.
        is_reconciliation_stale: Whether a newer result is overdue.
        is_reconciling: Whether this process has the setting `reconcile.every`.
        unchecked: The other groups of the application's topics, which no figure includes. Null until they are listed.
        deployment: What earlier deployments have left behind, and the declarations that have no effect.
        migration: The progress of the move from `previous_broker`. Null without that setting.
        service: The name of the service.
        throughput: The last 15 minutes, from the rows in the database.
        problems: What needs an operator in this service, worst first.
        losses: This service's recent data losses, and the unrepaired ones of all services.
        troubled_services: The names of the other services that need an operator.
    """

    groups: list[GroupRow]
    outbox: OutboxStatus | None
    troubles: list[str]
    findings: list[Finding] | None
    now: Sample
    history: list[Sample]
    can_pause: bool
    reconciliation: ReconciliationStatus | None
    is_reconciliation_stale: bool
    is_reconciling: bool
    unchecked: list[UncheckedGroup] | None
    deployment: list[Finding]
    migration: MigrationStatus | None
    service: str
    throughput: Totals | None = None
    problems: list[ServiceProblem] = field(default_factory=list)
    losses: list[DataLoss] = field(default_factory=list)
    troubled_services: list[str] = field(default_factory=list)

    @property
    def all_findings(self) -> list[Finding]:
        """The findings of the deployment and the audit, worst first. The deployment's are newer, and take priority."""
        return merge_findings(self.deployment, self.findings or ())


class OverviewPoller:
    """Keeps the latest result of each source. An error replaces it, because a stale value hides a growing backlog."""

    def __init__(self, app: Reliamq, background: BackgroundTasks) -> None:
        self._app = app
        self._background = background
        self._topics = set(app.topics)
        self.specs = app.specs()
        self.has_outbox = databases_of(app).has_outbox
        self._sources = self._build_sources()
        self._results: dict[str, Any] = {}
        self._losses: dict[str, datetime] = {}
        self._history = deque[Sample](maxlen=MAX_SAMPLES)
        self._group_history = defaultdict[tuple[str, str], deque[GroupSample]](partial(deque, maxlen=MAX_SAMPLES))
        self._ready = asyncio.Event()
        self._has_all_results = asyncio.Event()

        self._polling = background.start(self._poll_sources())
        background.start(poll(self._take_sample, SAMPLE_SECONDS))
        self._audit = AuditPoller(app, background)

    def _build_sources(self) -> Mapping[str, tuple[Connect, float]]:
        """Return the connect function and the delay factor of each source, by its label."""
        app = self._app
        sources: dict[str, tuple[Connect, float]] = {}
        for name, (backend, specs) in brokers_of(app.backend).split(self.specs).items():
            label = "The broker" if name is None else f"Broker '{name}'"
            sources[label] = (partial(open_group_reader, backend, specs), 0)

        list_others = partial(find_other_groups, brokers_of(app.backend), self.specs)
        sources[OTHER_GROUPS] = (lambda: nullcontext(list_others), 0)

        databases = databases_of(app)
        if databases.has_outbox:
            sources[OUTBOX] = (self._open_outboxes, outbox_delay_factor(databases))

        # The process that reconciles may be the only one with reconcile.every
        if databases.has_outbox and (app.settings.outbox.keep or app.settings.reconcile.every):
            sources[RECONCILIATION] = (_query_source(app.reconciliation_status), outbox_delay_factor(databases))

        sources[PAUSES] = (_query_source(app.paused), 0)
        sources[REGISTRY] = (_query_source(partial(read_registry, app)), 0)

        sources[DEPLOYMENT] = (_query_source(partial(_read_deployment, app)), DEPLOYMENT_DELAY_FACTOR)
        return sources

    def refresh(self) -> None:
        """Poll all sources now, after a change. The next request waits briefly for the new results."""
        if not self._polling.cancelling() and self._polling.cancel():  # otherwise the dashboard is shutting down
            self._results.clear()
            self._polling = self._background.start(self._poll_sources())
            self._ready.clear()

    async def _poll_sources(self) -> None:
        missing = set(self._sources)

        def store(label: str, result: object) -> None:
            self._results[label] = result
            missing.discard(label)
            if not missing:
                self._has_all_results.set()
                self._ready.set()

        with otel.quiet():
            async with anyio.create_task_group() as tasks:
                for label, (connect, factor) in self._sources.items():
                    tasks.start_soon(poll_source, label.lower(), connect, partial(store, label), factor)

                await anyio.sleep(FIRST_RESULT_WAIT_SECONDS)
                self._ready.set()  # a slow source must not delay every request

    @asynccontextmanager
    async def _open_outboxes(self) -> AsyncIterator[Callable[[], Awaitable[Any]]]:
        """Read the losses along with the outboxes, which saves connecting to every tenant again."""

        async def read() -> Any:
            await self._read_losses(databases)
            return await read_outbox_statuses(databases)

        async with databases_of(self._app) as databases:
            yield lambda: with_grace_period(read())

    async def _read_losses(self, databases: Databases) -> None:
        try:
            async for loss in read_losses(databases):
                self._losses[loss.server] = max(loss.noticed_at, self._losses.get(loss.server, loss.noticed_at))
            self._results[LOSSES] = None
        except Exception as error:  # shown on the page
            self._results[LOSSES] = error

    async def _take_sample(self) -> None:
        await self._ready.wait()

        rows = self._group_rows()
        sample = Sample.of(rows, self._outbox_status())
        self._history.append(sample)
        for row in rows:
            self._group_history[row.topic, row.group].append(GroupSample.of(row.status, sample.at))

    def _follow_topics(self) -> None:
        """A schedule gets another topic when the application finds that another service has its name."""
        if self._app.topics.keys() != self._topics:
            self._topics = set(self._app.topics)
            self.specs = self._app.specs()
            self._sources = self._build_sources()
            self.refresh()

    async def overview(self) -> Overview:
        self._follow_topics()
        await self._ready.wait()

        rows = self._group_rows()
        outbox = self._outbox_status()
        reconciliation = self._latest(RECONCILIATION, ReconciliationStatus)
        unchecked = self._results.get(OTHER_GROUPS)
        deployment = self._deployment_status()
        max_age = 3 * self._app.settings.reconcile.every + RECONCILIATION_GRACE
        return Overview(
            groups=rows,
            outbox=outbox,
            troubles=self._error_messages(),
            findings=list(self._audit.result) if isinstance(self._audit.result, Sequence) else None,
            now=Sample.of(rows, outbox),
            history=list(self._history),
            can_pause=self._app.settings.database is not None,
            reconciliation=reconciliation,
            is_reconciliation_stale=reconciliation is not None
            and reconciliation.checked_at < datetime.now(UTC) - max_age,
            is_reconciling=bool(self._app.settings.reconcile.every),
            unchecked=list(unchecked) if isinstance(unchecked, Sequence) else None,
            # The troubles and the audit already say which server is unavailable, and what is accepted
            deployment=[
                finding
                for finding in deployment.findings
                if finding.severity not in (Severity.UNSEEN, Severity.ACCEPTED)
            ],
            migration=deployment.migration,
            service=service_name(self._app.settings),
        )

    async def wait_for_results(self, seconds: float) -> None:
        """Wait until the audit and every source have a result or an error, or for this long."""
        with anyio.move_on_after(seconds):
            await self._has_all_results.wait()
            await self._audit.has_result.wait()

    def registry(self) -> Registrations:
        return self._latest(REGISTRY, Registrations) or Registrations()

    def losses(self) -> Mapping[str, datetime]:
        """Return when a `database` and a `broker` last lost data. A loss stays while its record cannot be read."""
        return self._losses

    def gaps(self) -> list[tuple[str, str]]:
        """Return the topics, groups and brokers whose messages are in no figure, each with the reason."""
        silent = [label for label, result in self._broker_results().items() if not isinstance(result, Sequence)]
        return list_gaps(self._deployment_status().findings, silent)

    def group_history(self, topic: str, group: str) -> list[GroupSample]:
        """Return the samples of one group, oldest first."""
        return list(self._group_history[topic, group])

    def unavailable_brokers(self) -> list[str]:
        """With several brokers, return the labels of those whose last poll failed. A single one fails the scan."""
        if not self._app.settings.brokers:
            return []
        return [label for label, result in self._broker_results().items() if isinstance(result, Exception)]

    def _broker_results(self) -> Mapping[str, Any]:
        return {label: self._results.get(label) for label in self._sources if label not in OTHER_SOURCES}

    def _group_rows(self) -> list[GroupRow]:
        responses = [result for result in self._broker_results().values() if isinstance(result, Sequence)]
        all_responded = len(responses) == len(self._broker_results())
        groups = mark_cut_off(chain.from_iterable(responses), self._deployment_status().findings)
        statuses = {(status.topic, status.group): status for status in groups}
        pauses = self._results.get(PAUSES)
        own_groups = {handler.group for handler in self._app.handlers}

        rows = []
        for spec in self.specs:
            for group in spec.groups:
                pause = pauses.get(group.name) if isinstance(pauses, Mapping) else None
                status = statuses.get((spec.name, group.name))
                row = GroupRow(
                    spec.name,
                    group.name,
                    status,
                    paused_by=pause and pause.by,
                    paused_since=pause and pause.since,
                    has_handlers=group.name in own_groups,
                    is_undeclared=status is None and all_responded,
                )
                rows.append(row)
        return rows

    def _outbox_status(self) -> OutboxStatus | None:
        result = self._results.get(OUTBOX)
        if isinstance(result, Mapping) and all(isinstance(status, OutboxStatus) for status in result.values()):
            return total_status(result)
        return None

    def _latest[T](self, label: str, kind: type[T]) -> T | None:
        """Return the result of a source, or None if it has failed or has not responded yet."""
        result = self._results.get(label)
        return result if isinstance(result, kind) else None

    def _deployment_status(self) -> Status:
        return self._latest(DEPLOYMENT, Status) or Status(None, (), None)

    def _error_messages(self) -> list[str]:
        """Return the errors in the order of the sources, so that the broker or the outbox comes first."""
        results = {label: self._results[label] for label in self._sources if label in self._results}
        results["The audit"] = self._audit.result
        if isinstance(by_tenant := results.get(OUTBOX), Mapping):
            results |= {f"The outbox of tenant '{tenant}'": result for tenant, result in by_tenant.items()}
        results[LOSSES] = self._results.get(LOSSES)

        failed = [
            f"{label} cannot be read: {describe_cause(result)}"
            for label, result in results.items()
            if isinstance(result, Exception)
        ]
        awaited = [label for label in self._sources if label not in results and label not in SLOW_SOURCES]
        pending = [f"{label} has not responded yet." for label in awaited]
        return failed + pending


async def _read_deployment(app: Reliamq) -> Status:
    """Return a status that has only the fields `findings` and `migration`."""
    internals = Internals(app)
    migration = next(each for each in internals.extensions if isinstance(each, MigrationExtension))
    async with databases_of(app) as databases:
        findings = await read_findings(internals.checks, app.specs(), databases)
        return await migration.status(Status(None, (), None, findings=findings), databases)


def _query_source(query: Callable[[], Awaitable[Any]]) -> Connect:
    """Return a database source whose query opens its own connection, and gets a grace period on cancellation."""
    return lambda: nullcontext(lambda: with_grace_period(query()))
