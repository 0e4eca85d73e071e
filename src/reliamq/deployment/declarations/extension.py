"""Connects the comparison of declarations to the application."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import cast

from reliamq.brokers import TopicPublisher, brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.declarations.handled_types import RegisteredPeers, find_mixed_groups, types_of
from reliamq.deployment.declarations.keys import find_different_keys, key_fields_of
from reliamq.deployment.declarations.schedule_owners import DeclaredSchedule, find_shared_schedules
from reliamq.deployment.registry.entries import Registration
from reliamq.deployment.registry.sessions import Sessions, has_metadata, read_current_snapshot
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.handlers import Handler
from reliamq.monitoring import Status
from reliamq.monitoring.findings import FindingsCache
from reliamq.runtime.errors import summarize_error
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, Finding, KeepsMetadata, Severity
from reliamq.stores import Databases
from reliamq.topics.groups import GroupKey

__all__ = ["DeclarationsExtension"]

READ_TIMEOUT_SECONDS = 30.0
FINDINGS_CACHE_SECONDS = 10.0


class DeclarationsExtension(Extension):
    """Registers what a process declares, and reports where running processes disagree.

    It must precede the extension that starts the sessions, so that a worker's first registration is complete.
    """

    def __init__(self, app: AppContext, sessions: Sessions, schedules: Mapping[str, DeclaredSchedule]) -> None:
        self._app = app
        self._sessions = sessions
        self._schedules = schedules
        self._findings = FindingsCache(FINDINGS_CACHE_SECONDS)

    def _handlers_by_group(self) -> Mapping[GroupKey, Sequence[Handler]]:
        handlers = defaultdict[GroupKey, list[Handler]](list)
        for handler in self._app.get_handlers():
            handlers[handler.topic.name, handler.group].append(handler)
        return handlers

    @asynccontextmanager
    async def wrap_publisher(self, publisher: TopicPublisher) -> AsyncIterator[TopicPublisher]:
        brokers = brokers_of(self._app.get_backend())
        own = [topic for topic in self._app.topics.values() if topic.foreign is None]

        async with AsyncExitStack() as stack:
            for topic in own:
                if has_metadata(backend := brokers.backend_for(topic.name)):
                    session = await stack.enter_async_context(self._sessions.use(backend))
                    if topic.key is None:
                        session.usage.declared_without_key.add(topic.name)
                    else:
                        session.usage.key_fields[topic.name] = key_fields_of(topic)
            yield publisher

    @asynccontextmanager
    async def running(self, worker: WorkerContext) -> AsyncIterator[None]:
        brokers = brokers_of(self._app.get_backend())
        handlers = self._handlers_by_group()

        async with AsyncExitStack() as stack:
            for group in worker.groups:
                if has_metadata(backend := brokers.backend_for(group[0])):
                    session = await stack.enter_async_context(self._sessions.use(backend))
                    types = types_of(handlers[group])
                    session.usage.handled_types[group] = types
                    worker.peers[group] = RegisteredPeers(session, group, types)
                    if (schedule := self._schedules.get(group[0])) is not None:
                        session.usage.schedules[group] = schedule.function
                    if group in worker.held_groups:
                        session.usage.held_groups = worker.held_groups
            yield

    async def status(self, status: Status, databases: Databases) -> Status:
        findings = await self._findings.read(databases, lambda: self._compare(unavailable=status.away))
        return replace(status, findings=(*status.findings, *findings))

    async def audit(self, settings: Settings) -> Sequence[Finding]:
        return await self._compare()

    async def _compare(self, unavailable: Collection[str] = ()) -> Sequence[Finding]:
        topics = [topic for topic in self._app.topics.values() if (topic.broker or DEFAULT_BROKER) not in unavailable]
        if not topics:
            return ()

        brokers = brokers_of(self._app.get_backend())
        findings: list[Finding] = []
        for backend in filter(has_metadata, brokers.backends()):
            own = {topic.name: topic for topic in topics if brokers.backend_for(topic.name) is backend}
            try:
                registrations = await _read_registrations(backend) if own else ()
            except Exception as error:  # the rest of the status does not depend on this check
                findings.append(_describe_failure(error))
                continue

            findings += find_mixed_groups([key for key in self._handlers_by_group() if key[0] in own], registrations)
            for name, topic in own.items():
                findings += find_different_keys(topic, registrations)
                if name in self._schedules:
                    findings += find_shared_schedules(self._schedules[name], registrations)
        return findings


async def _read_registrations(backend: Backend) -> Sequence[Registration]:
    async with asyncio.timeout(READ_TIMEOUT_SECONDS):
        snapshots = [await read_current_snapshot(cast("KeepsMetadata", member)) for member in members_of(backend)]
    return [registration for snapshot in snapshots for registration in snapshot.live_registrations()]


def _describe_failure(error: Exception) -> Finding:
    why = f"It failed: {summarize_error(error)}."
    fix = "Check again when the broker's metadata can be read."
    problem = "the check is incomplete"
    return Finding(
        Severity.UNSEEN,
        "declarations of other processes",
        "the check",
        "incomplete",
        "complete",
        why,
        fix,
        problem=problem,
    )
