"""Keeps services that have a schedule of the same name from taking each other's runs.

The first service owns the topic `schedule.NAME`, and says so in the broker's metadata. Any other service uses
`schedule.NAME.of.SERVICE`, and finds that topic in its deployment state from then on. The group, the ids of the runs
and the stored progress are the same in both cases.

A service is another one only if both its name and its database differ, because a deploy may change either.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Protocol
from zlib import crc32

from reliamq.brokers import brokers_of
from reliamq.deployment.registry.entries import Registration, ScheduleOwner
from reliamq.deployment.registry.service import read_database_id, service_name, share_origin
from reliamq.deployment.registry.sessions import Session, has_metadata, open_session
from reliamq.deployment.registry.snapshot import LIVE_SECONDS, Observed, Snapshot, is_live
from reliamq.extensions import AppContext, WorkerContext
from reliamq.parts._finding_codes import with_code
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.waits import Reason
from reliamq.settings import Settings
from reliamq.spi import Backend, ConfigurationError, Finding, Severity
from reliamq.stores import Databases
from reliamq.telemetry import otel
from reliamq.topics import Topic

__all__ = ["DeclaredSchedule", "ScheduleOwners", "find_shared_schedules"]

logger = logging.getLogger("reliamq.deployment")

SEPARATOR = ".of."
MAX_SUFFIX_CHARACTERS = 30
REQUEST_SECONDS = 10.0
POLL_SECONDS = 1.0
RETRY_SECONDS = 5.0
SLOW_REQUEST_SECONDS = 120.0
"""The timeout in the background, where it holds up no other group."""

MOVED = "schedule '%s': service '%s' has a schedule with this name, so this service uses the topic '%s'"
UNCHECKED = "cannot check whether another service has a schedule with the same name: %s"
RETRYING = "cannot check which service owns the schedules, so they wait; retrying: %s"
TAKEN = (
    "schedule '{name}': service '{owner.service}' has a schedule with this name, which was not known when the "
    "application opened; start this process again, and it will use its own topic"
)
SAME_NAME = (
    "schedule '{name}': a running service with another database has this schedule and is also named '{owner.service}', "
    'so the two would take each other\'s runs; give this service its own name, with the setting `source = "{source}"`'
)
SAME_DATABASE = (
    "schedule '{name}': service '{owner.service}' runs {owner.function} under this name with the same database, so "
    'only one of the functions would run; pass `name="{name}-{suffix}"` to `every`'
)


class DeclaredSchedule(Protocol):
    """The attributes of a `reliamq.schedules.Schedule` that this package reads."""

    name: str
    group: str
    function: str
    topic: Topic[Any]


class _Conflict(Exception):
    """A worker would take the runs of another service."""


class ScheduleOwners:
    """Chooses the topic of each schedule.

    Args:
        app: The application.
        schedules: A live view of its schedules, by topic.
        move: Gives the schedule of the first topic the second one.
    """

    def __init__(
        self, app: AppContext, schedules: Mapping[str, DeclaredSchedule], move: Callable[[str, str], None]
    ) -> None:
        self._app = app
        self._schedules = schedules
        self._move = move
        self._outage_log = OutageLog(logger)
        self._loaded_for: Settings | None = None
        self._has_run: set[str] = set()  # the groups that have run on their default topics

    def _by_backend(self) -> Sequence[tuple[Backend, Sequence[DeclaredSchedule]]]:
        if not self._schedules or not self._app.create_databases().has_outbox:
            return ()

        brokers = brokers_of(self._app.get_backend())
        return [
            (backend, schedules)
            for backend in filter(has_metadata, brokers.backends())
            if (schedules := [each for name, each in self._schedules.items() if brokers.backend_for(name) is backend])
        ]

    async def load(self) -> None:
        """Use the topics that the database has recorded. This changes no server, and logs their errors."""
        if self._schedules and self._loaded_for is not self._app.get_settings() and self._by_backend():
            async with _unless_unavailable(REQUEST_SECONDS), self._app.create_databases() as databases:
                await self._load(databases)

    async def _load(self, databases: Databases) -> None:
        from reliamq.group_catalog.storage import DeploymentStore  # it loads SQLAlchemy

        state = await DeploymentStore(databases).read()
        for schedule in list(self._schedules.values()):
            group = schedule.group
            own = [
                name for name in state.topics if name.startswith(group + SEPARATOR) and state.find_group(name, group)
            ]
            self._move(schedule.topic.name, min(own, default=group))
            if (record := state.find_group(group, group)) is not None and record.has_run:
                self._has_run.add(group)

        self._loaded_for = self._app.get_settings()

    async def choose_topics(self, *, is_urgent: bool) -> None:
        """Claim each schedule's topic, or choose another, before the topics are declared. Errors are logged.

        Args:
            is_urgent: Whether the application must open soon even if a server is down.
        """
        seconds = REQUEST_SECONDS / 5 if is_urgent else REQUEST_SECONDS
        for backend, schedules in self._by_backend():
            async with _unless_unavailable(seconds), self._app.create_databases() as databases:
                if self._loaded_for is not self._app.get_settings():
                    await self._load(databases)

                service = await _identify(databases, may_write=False)
                async with open_session(backend, databases.settings.environment or "", polls=False) as session:
                    for schedule in schedules:
                        await self._choose_topic(session, schedule, replace(service, function=schedule.function))

        self._loaded_for = self._app.get_settings()  # the topics of an open application must not change

    async def _choose_topic(self, session: Session, schedule: DeclaredSchedule, own: ScheduleOwner) -> None:
        owner = (await _read_or_claim(session, schedule, own)).value
        if self._must_move(schedule, own, owner):
            self._move(schedule.topic.name, schedule.group + SEPARATOR + _suffix_of(own.service))
            logger.info(MOVED, schedule.name, owner.service, schedule.topic.name)

    def _must_move(self, schedule: DeclaredSchedule, own: ScheduleOwner, owner: ScheduleOwner) -> bool:
        if not own.database_id and schedule.group in self._has_run:  # with only tenants, it may have been renamed
            return False
        return schedule.topic.name == schedule.group and _is_other_service(own, owner)

    @asynccontextmanager
    async def holding_unconfirmed(self, worker: WorkerContext) -> AsyncIterator[None]:
        """Hold each schedule until this service is known to own its topic. Other groups run meanwhile."""
        retries = []
        for backend, schedules in self._by_backend():
            if schedules := [schedule for schedule in schedules if worker.runs_group(schedule.group)]:
                for schedule in schedules:
                    worker.update_wait(_group_of(schedule), Reason.SCHEDULE_UNCONFIRMED, applies=True)

                try:
                    await self._release(worker, backend, schedules, REQUEST_SECONDS)
                except _Conflict as conflict:
                    raise ConfigurationError(str(conflict)) from None
                except Exception as error:
                    self._log_failure(error)
                    retries.append((backend, schedules))

        async with background_tasks(*(self._retry(worker, *retry) for retry in retries), name="schedule owners"):
            yield

    async def _retry(self, worker: WorkerContext, backend: Backend, schedules: Sequence[DeclaredSchedule]) -> None:
        while held := _held(worker, schedules):
            await asyncio.sleep(RETRY_SECONDS)
            try:
                await self._release(worker, backend, held, SLOW_REQUEST_SECONDS)
            except _Conflict as conflict:  # only a new process can choose another topic
                logger.error("%s", conflict)
                refused, *schedules = _held(worker, held)
                for health in worker.health_of(_group_of(refused)):
                    health.waits.add(Reason.SCHEDULE_TAKEN)
                    health.not_live = f"{health.label}: {Reason.SCHEDULE_TAKEN.value.cause}"
            except Exception as error:
                self._log_failure(error)

    def _log_failure(self, error: Exception) -> None:
        self._outage_log.warning(RETRYING, summarize_error(error))

    async def _release(
        self, worker: WorkerContext, backend: Backend, schedules: Sequence[DeclaredSchedule], seconds: float
    ) -> None:
        """Confirm and release held schedules in order, until the first error."""
        async with asyncio.timeout(seconds) as timeout, open_session(backend, polls=False) as session:
            service = await _identify(worker.databases, may_write=True)
            started_at = time.monotonic()
            for schedule in schedules:
                own = replace(service, function=schedule.function)
                try:
                    while not await self._confirm(session, schedule, own, started_at):
                        timeout.reschedule(asyncio.get_running_loop().time() + seconds)
                        await asyncio.sleep(POLL_SECONDS)
                        await session.watchers[0].refresh()
                except ConfigurationError as error:  # version 0.3 runs schedules without permissions for the metadata
                    self._outage_log.warning(UNCHECKED, summarize_error(error), key=UNCHECKED)
                worker.update_wait(_group_of(schedule), Reason.SCHEDULE_UNCONFIRMED, applies=False)

    async def _confirm(
        self, session: Session, schedule: DeclaredSchedule, own: ScheduleOwner, started_at: float
    ) -> bool:
        """Record this service as the owner. Return False while it is unknown whether a similar one still runs."""
        entry = await _read_or_claim(session, schedule, own)
        owner = entry.value
        if owner == own:
            return True
        if self._must_move(schedule, own, owner):
            raise _Conflict(TAKEN.format(name=schedule.name, owner=owner))

        watcher = session.watchers[0]
        if (conflict := _describe_conflict(schedule, own, owner)) is not None:
            snapshot = await watcher.refresh()
            workers = [
                each
                for each in _workers_of(schedule, [snapshot])
                if (each.value.service, each.value.database_id) == (owner.service, owner.database_id)
                and not each.value.has_stopped
            ]
            # A registration outlasts its process, so only a renewal proves that the owner runs
            if any(each.written_at > max(started_at, entry.seen_at) for each in workers):
                raise _Conflict(conflict)
            if min([snapshot.age_of(entry), *map(snapshot.age_of, workers)]) < LIVE_SECONDS:
                return False

        return await watcher.write(ScheduleOwner.name_for(schedule.topic.name), own, entry.revision)


def _group_of(schedule: DeclaredSchedule) -> tuple[str, str]:
    return schedule.topic.name, schedule.group


def _held(worker: WorkerContext, schedules: Sequence[DeclaredSchedule]) -> list[DeclaredSchedule]:
    return [schedule for schedule in schedules if worker.is_held(_group_of(schedule))]


@asynccontextmanager
async def _unless_unavailable(seconds: float) -> AsyncIterator[None]:
    try:
        with otel.quiet():
            async with asyncio.timeout(seconds):
                yield
    except Exception as error:  # a worker checks again before it runs a schedule
        logger.info(UNCHECKED, summarize_error(error))


async def _identify(databases: Databases, *, may_write: bool) -> ScheduleOwner:
    from reliamq.stores.history_access import unless_unusable  # it loads SQLAlchemy

    settings = databases.settings
    if settings.database is None:
        return ScheduleOwner(settings.source)

    with unless_unusable():  # a new service has no tables yet
        return ScheduleOwner(service_name(settings), await read_database_id(databases, may_write=may_write))
    return ScheduleOwner(service_name(settings))


async def _read_or_claim(session: Session, schedule: DeclaredSchedule, own: ScheduleOwner) -> Observed[ScheduleOwner]:
    """Return the owner of a schedule's present topic, after recording one if there is none."""
    topic = schedule.topic.name
    watcher = session.watchers[0]
    snapshot = watcher.snapshot or await watcher.refresh()

    while topic not in snapshot.schedule_owners:
        previous = [each.snapshot or await each.refresh() for each in session.watchers[1:]]
        await watcher.write(ScheduleOwner.name_for(topic), _first_owner(schedule, own, [snapshot, *previous]), 0)
        snapshot = await watcher.refresh()
    return snapshot.schedule_owners[topic]


def _first_owner(schedule: DeclaredSchedule, own: ScheduleOwner, snapshots: Sequence[Snapshot]) -> ScheduleOwner:
    """Return the owner on the previous broker, or a service whose version records no owners, or else this service."""
    if (recorded := snapshots[-1].schedule_owners.get(schedule.topic.name)) is not None:
        return recorded.value

    workers = [each for each in _workers_of(schedule, snapshots) if each.value.database_id]
    others = [each for each in workers if _is_other_service(own, each.value)]
    if len(others) < len(workers):  # this service has run it too, so only a running one precedes it
        others = [each for each in others if is_live(each.value, snapshots[0].age_of(each))]

    latest = max(others, key=lambda each: each.written_at, default=None)
    return own if latest is None else ScheduleOwner(latest.value.service, latest.value.database_id)


def _workers_of(schedule: DeclaredSchedule, snapshots: Sequence[Snapshot]) -> list[Observed[Registration]]:
    group = _group_of(schedule)
    return [each for snapshot in snapshots for each in snapshot.registrations.values() if group in each.value.groups]


def _is_other_service(own: ScheduleOwner, other: ScheduleOwner | Registration) -> bool:
    return own.service != other.service and not (own.database_id and share_origin(own.database_id, other.database_id))


def _describe_conflict(schedule: DeclaredSchedule, own: ScheduleOwner, owner: ScheduleOwner) -> str | None:
    """Return why this service must not run beside the owner, or None if it looks like a version of the owner."""
    if not own.database_id or not owner.database_id:
        return None

    suffix = _suffix_of(own.service)
    if not share_origin(own.database_id, owner.database_id):
        return SAME_NAME.format(name=schedule.name, owner=owner, source=f"{suffix}-{own.database_id[:4]}")
    if own.service != owner.service and owner.function not in ("", own.function):
        return SAME_DATABASE.format(name=schedule.name, owner=owner, suffix=suffix)
    return None


def _suffix_of(service: str) -> str:
    """Convert the name of a service, which may be a URI, to a part of a topic's name."""
    suffix = re.sub(r"[^A-Za-z0-9-]+", "-", service)[-MAX_SUFFIX_CHARACTERS:].strip("-")
    return suffix if suffix == service else f"{suffix}-{crc32(service.encode()):08x}"


def find_shared_schedules(schedule: DeclaredSchedule, registrations: Collection[Registration]) -> Iterator[Finding]:
    """Yield a finding if running workers take the runs of a schedule for different functions or services."""
    owners = {
        f"{function} in service '{registration.service}'"
        for registration in registrations
        for topic, function in registration.schedules
        if topic == schedule.topic.name
    }
    if len(owners) > 1:
        finding = Finding(
            Severity.RISKS,
            f"schedule '{schedule.name}'",
            "the number of functions",
            str(len(owners)),
            "1",
            f"Each run goes to only one of these: {', '.join(sorted(owners))}.",
            "Unless a deploy is renaming the function or the service, give each schedule its own name=.",
            promise="O10",
            problem=f"{len(owners)} functions share its name",
        )
        yield with_code(finding, Reason.SCHEDULE_SHARED, schedule.topic.name)
