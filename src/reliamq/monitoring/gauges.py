"""Polls the brokers and the databases for their backlog every ten seconds, and sets the gauges.

The gauges of an unavailable source are removed, because a stale value would hide a growing backlog.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import anyio

from reliamq.brokers import Brokers, open_group_reader
from reliamq.maintenance import Job, JobRun, MaintenanceRunner
from reliamq.monitoring.checks import ListChecks, read_findings
from reliamq.monitoring.findings import count_by_severity, mark_cut_off
from reliamq.monitoring.status import count_outbox
from reliamq.monitoring.summary import summarize_group
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.waits import Reason
from reliamq.settings import TableSettings
from reliamq.spi import Finding, GroupStatus, NotPermitted, TopicSpec
from reliamq.spi._open_files import EXHAUSTED, name_exhaustion
from reliamq.stores import Databases
from reliamq.telemetry import names
from reliamq.telemetry.health import ComponentHealth
from reliamq.telemetry.registry import Labels, metrics_registry

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["DatabaseGauges", "Gauge", "outbox_delay_factor", "poll_gauges", "poll_source"]

logger = logging.getLogger("reliamq.status")
Gauge = tuple[names.Metric, Labels, float]
Readings = Mapping[str | None, Sequence[Gauge] | Exception]  # by tenant

POLL_INTERVAL_SECONDS = 10.0
RETRY_SECONDS = 2.0
DENIED_RETRY_SECONDS = 60.0
MAX_DELAY_SECONDS = 300.0
FINDINGS_SECONDS = 60.0

OUTBOX_DELAY_FACTOR = 20
"""To spare a slow database, the delay after counting the outbox is at least this multiple of the count's duration."""
TENANTS_DELAY_FACTOR = 2
"""The factor is smaller with tenants, because one unresponsive tenant makes the whole count slow."""

BROKER_LABEL = "reliamq.broker"
BROKER_METRICS = (names.BROKER_UP, names.UNFINISHED, names.GROUP_AGE, names.RETRYING, names.MEMBERS, names.DEAD_LETTERS)
OUTBOX_METRICS = (names.OUTBOX_UP, names.WAITING, names.OUTBOX_AGE, names.PARKED)


@dataclass(frozen=True, slots=True)
class DatabaseGauges:
    """Gauges that are read from each of an application's databases. Those of a tenant get its name as a label.

    Attributes:
        job: The name of the job that reads them.
        metrics: Every metric that `read` and `if_unavailable` may have.
        read: Returns the values of one database.
        if_unavailable: The values of a database that cannot be read.
        delay_factor: See `poll_source`. The default is that of the outbox.
    """

    job: str
    metrics: Sequence[names.Metric]
    read: Callable[[AsyncEngine], Awaitable[Sequence[Gauge]]]
    if_unavailable: Sequence[Gauge] = ()
    delay_factor: float | None = None


async def poll_gauges(
    brokers: Brokers,
    specs: Sequence[TopicSpec],
    databases: Databases,
    maintenance: MaintenanceRunner,
    health: ComponentHealth,
    feature_gauges: Sequence[DatabaseGauges],
    list_checks: ListChecks,
) -> None:
    """Keep the gauges up to date until cancelled. Errors are logged.

    Args:
        brokers: The application's brokers.
        specs: Its topics and groups.
        databases: Its databases, which are not connected.
        maintenance: Runs the jobs that read them. Brokers are polled separately, because readiness depends on them.
        health: Records whether any broker responds.
        feature_gauges: The gauges of its features.
        list_checks: Lists the checks of its features.
    """
    has_gauges = metrics_registry.enabled and databases.has_outbox
    tables = [_outbox_gauges(databases.settings.tables), *feature_gauges] if has_gauges else []
    jobs = [Job(table.job, partial(_read_databases, table), every=POLL_INTERVAL_SECONDS) for table in tables]

    by_broker = brokers.split(specs)
    gauges = _BrokerGauges(by_broker, health)
    if metrics_registry.enabled:
        jobs.append(Job("finding-gauges", partial(_count_findings, list_checks, specs, gauges), every=FINDINGS_SECONDS))

    try:
        async with maintenance.sharing_connections(), maintenance.running(jobs), anyio.create_task_group() as tasks:
            for name, (backend, broker_specs) in by_broker.items():
                source = "the broker" if name is None else f"broker '{name}'"
                connect = partial(open_group_reader, backend, broker_specs, select=_needed_topics)
                tasks.start_soon(poll_source, source, connect, partial(gauges.update, name), 0)
            await anyio.sleep_forever()
    finally:
        metrics_registry.replace(
            [names.FINDINGS, *BROKER_METRICS, *(metric for table in tables for metric in table.metrics)], ()
        )


def _needed_topics(specs: Sequence[TopicSpec]) -> Sequence[TopicSpec]:
    """Return the topics to read now. Without metrics, one topic shows whether the broker responds."""
    if metrics_registry.enabled:
        return specs
    return [spec for spec in specs if spec.groups and spec.foreign is None][:1] or specs


def outbox_delay_factor(databases: Databases) -> float:
    """Return the `delay_factor` with which `poll_source` should poll the outboxes."""
    return TENANTS_DELAY_FACTOR if databases.has_tenants else OUTBOX_DELAY_FACTOR


async def poll_source[T](
    source: str,
    connect: Callable[[], AbstractAsyncContextManager[Callable[[], Awaitable[T]]]],
    on_result: Callable[[T | Exception], None],
    delay_factor: float,
) -> None:
    """Read a broker or a database every ten seconds until cancelled, and reconnect after an error.

    Args:
        source: Names the broker or the database in the log.
        connect: Opens a function that reads the source once.
        on_result: Receives each result or error.
        delay_factor: Each delay is at least this multiple of the previous read's duration, up to five minutes.
    """
    last_error_type: type[Exception] | None = None
    started: float | None = None

    def next_delay(minimum: float) -> float:
        nonlocal started
        duration = 0.0 if started is None else time.monotonic() - started
        started = None
        return min(max(minimum, delay_factor * duration), MAX_DELAY_SECONDS)

    async def read_once(read: Callable[[], Awaitable[T]]) -> float:
        nonlocal started, last_error_type
        started = started or time.monotonic()  # the first read includes the time to connect
        on_result(await read())
        last_error_type = None
        return next_delay(POLL_INTERVAL_SECONDS)

    async def connect_and_poll() -> None:
        nonlocal started
        started = time.monotonic()
        async with connect() as read:
            await poll(partial(read_once, read), POLL_INTERVAL_SECONDS)

    def on_error(error: Exception) -> float:  # a monitoring error must not stop the worker or the relay
        nonlocal last_error_type
        on_result(error)
        if type(error) is not last_error_type:
            logger.warning("cannot read %s; retrying: %s", source, summarize_error(error))

        last_error_type = type(error)
        return next_delay(DENIED_RETRY_SECONDS if isinstance(error, NotPermitted) else RETRY_SECONDS)

    await poll(connect_and_poll, RETRY_SECONDS, on_error)


class _BrokerGauges:
    """Sets the gauges of the groups, and records whether any broker responds.

    One broker is enough, because an unready process is taken out of service for the topics of all brokers.
    """

    def __init__(self, brokers: Iterable[str | None], health: ComponentHealth) -> None:
        self._health = health
        self._failures = dict.fromkeys(brokers, 0)
        self._results: dict[str | None, Sequence[GroupStatus] | Exception] = {}
        self._findings: Sequence[Finding] = ()

    def update(self, broker: str | None, result: Sequence[GroupStatus] | Exception | None) -> None:
        # A broker that denies access is still up
        is_down = isinstance(result, Exception) and not isinstance(result, NotPermitted)
        self._failures[broker] = self._failures[broker] + 1 if is_down else 0

        if not is_down:
            self._health.waits.replace(None)
        elif min(self._failures.values()) > 1:  # one failure may be a leader change, which affects every process
            cause = EXHAUSTED if EXHAUSTED in name_exhaustion(str(result)) else "it does not answer"
            self._health.waits.replace(Reason.BROKER_UNAVAILABLE, cause)

        if result is not None:
            self._results[broker] = result
            self._publish()

    def apply(self, findings: Sequence[Finding]) -> None:
        """Leave out the lag that these findings show to be unknown."""
        self._findings = findings
        self._publish()

    def _publish(self) -> None:
        gauges: list[Gauge] = []
        for broker, result in self._results.items():
            labels: Labels = () if broker is None else ((BROKER_LABEL, broker),)
            gauges.append((names.BROKER_UP, labels, 0 if isinstance(result, Exception) else 1))
            if not isinstance(result, Exception):
                gauges += [gauge for status in mark_cut_off(result, self._findings) for gauge in _group_gauges(status)]

        metrics_registry.replace(BROKER_METRICS, gauges)


def _group_gauges(status: GroupStatus) -> list[Gauge]:
    """Return the gauges of a group whose values are known."""
    labels = ((names.TOPIC, status.topic), (names.GROUP, status.group))
    group = summarize_group(status)
    values = {
        names.UNFINISHED: group.lag,
        names.GROUP_AGE: group.oldest_seconds,
        names.RETRYING: status.retrying,
        names.MEMBERS: len(status.members),
        names.DEAD_LETTERS: status.dead_letters,
    }
    return [(metric, labels, value) for metric, value in values.items() if value is not None]


async def _count_findings(
    list_checks: ListChecks, specs: Sequence[TopicSpec], broker_gauges: _BrokerGauges, run: JobRun
) -> float:
    started_at = time.monotonic()
    findings = None  # for a run that fails or is cancelled
    try:
        findings = await read_findings(list_checks, specs, run.databases)
        broker_gauges.apply(findings)
    finally:
        counts = count_by_severity(findings).items()
        gauges = [(names.FINDINGS, ((names.SEVERITY, severity.value),), count) for severity, count in counts]
        metrics_registry.replace([names.FINDINGS], gauges)

    return min(max(FINDINGS_SECONDS, OUTBOX_DELAY_FACTOR * (time.monotonic() - started_at)), MAX_DELAY_SECONDS)


async def _read_databases(gauges: DatabaseGauges, run: JobRun) -> float:
    started_at = time.monotonic()
    minimum = POLL_INTERVAL_SECONDS
    readings: Readings = {None: TimeoutError()}  # for a run that is cancelled
    try:
        readings = await run.databases.for_each(gauges.read)
    except Exception as error:
        readings = {None: error}
        minimum = DENIED_RETRY_SECONDS if isinstance(error, NotPermitted) else RETRY_SECONDS
    finally:
        _set_database_gauges(gauges, readings)

    for tenant, reading in readings.items():
        if isinstance(reading, Exception):
            run.record_error(reading, tenant)

    factor = gauges.delay_factor or outbox_delay_factor(run.databases)
    return min(max(minimum, factor * (time.monotonic() - started_at)), MAX_DELAY_SECONDS)


def _set_database_gauges(gauges: DatabaseGauges, readings: Readings) -> None:
    labelled: list[Gauge] = []
    for tenant, reading in readings.items():
        tenant_labels: Labels = () if tenant is None else ((names.TENANT, tenant),)
        values = gauges.if_unavailable if isinstance(reading, Exception) else reading
        labelled += [(metric, (*labels, *tenant_labels), value) for metric, labels, value in values]

    metrics_registry.replace(gauges.metrics, labelled)


def _outbox_gauges(tables: TableSettings) -> DatabaseGauges:
    async def read(engine: AsyncEngine) -> Sequence[Gauge]:
        status = await count_outbox(engine, tables)
        return [
            (names.OUTBOX_UP, (), 1),
            (names.OUTBOX_AGE, (), status.oldest_seconds or 0),
            (names.WAITING, (), status.waiting),
            (names.PARKED, (), status.parked),
        ]

    return DatabaseGauges("outbox-gauges", OUTBOX_METRICS, read, if_unavailable=[(names.OUTBOX_UP, (), 0)])
