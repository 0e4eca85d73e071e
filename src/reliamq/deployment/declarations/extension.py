"""Connects the comparison of declarations to the application."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, cast

import anyio

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.declarations.handled_types import RegisteredPeers, find_mixed_groups, types_of
from reliamq.deployment.declarations.keys import find_different_keys, key_fields_of
from reliamq.deployment.declarations.schedule_owners import DeclaredSchedule, find_shared_schedules
from reliamq.deployment.registry.entries import Registration
from reliamq.deployment.registry.sessions import MetadataSessions, Session, has_metadata, read_current_snapshot
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.handlers import Handler
from reliamq.monitoring import Check, CheckContext
from reliamq.runtime.tasks import background_tasks
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, Finding, KeepsMetadata
from reliamq.topics import Topic
from reliamq.topics.groups import GroupKey

__all__ = ["DeclarationsExtension"]

READ_TIMEOUT_SECONDS = 30.0


class DeclarationsExtension(Extension):
    """Registers what a process declares, and reports where running processes disagree."""

    def __init__(self, app: AppContext, sessions: MetadataSessions, schedules: Mapping[str, DeclaredSchedule]) -> None:
        self._app = app
        self._sessions = sessions
        self._schedules = schedules

    def _handlers_by_group(self) -> Mapping[GroupKey, Sequence[Handler]]:
        handlers = defaultdict[GroupKey, list[Handler]](list)
        for handler in self._app.get_handlers():
            handlers[handler.topic.name, handler.group].append(handler)
        return handlers

    @asynccontextmanager
    async def registering_keys(self) -> AsyncIterator[None]:
        """Add the key of each topic to the registration of this process."""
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
            yield

    @asynccontextmanager
    async def registering_handlers(self, worker: WorkerContext, stop: anyio.Event) -> AsyncIterator[None]:
        """Add the schedules of a worker to the registration of this process, and its types until `stop` is set."""
        brokers = brokers_of(self._app.get_backend())
        handlers = self._handlers_by_group()
        receiving: dict[GroupKey, Session] = {}

        def withdraw_types() -> None:
            while receiving:
                group, session = receiving.popitem()
                session.usage.receiving[group] -= 1

        async def withdraw_at_stop() -> None:
            await stop.wait()
            withdraw_types()

        async with AsyncExitStack() as stack:
            stack.callback(withdraw_types)
            for group in worker.groups:
                if has_metadata(backend := brokers.backend_for(group[0])):
                    session = await stack.enter_async_context(self._sessions.use(backend))
                    types = types_of(handlers[group])
                    session.usage.handled_types[group] = types
                    session.usage.receiving[group] += 1
                    receiving[group] = session
                    worker.peers[group] = RegisteredPeers(session, group, types)
                    if (schedule := self._schedules.get(group[0])) is not None:
                        session.usage.schedules[group] = schedule.function
                    if worker.is_held(group):
                        session.usage.is_held = worker.is_held

            async with background_tasks(withdraw_at_stop()):
                yield

    def checks(self, context: CheckContext) -> Iterable[Check]:
        skipped = context.unavailable_brokers
        topics = [topic for topic in self._app.topics.values() if (topic.broker or DEFAULT_BROKER) not in skipped]
        if not topics:
            return

        brokers = brokers_of(self._app.get_backend())
        for backend in filter(has_metadata, brokers.backends()):
            if own := {topic.name: topic for topic in topics if brokers.backend_for(topic.name) is backend}:
                yield Check("declarations of other processes", partial(self._compare, backend, own))

    async def _compare(self, backend: Backend, topics: Mapping[str, Topic[Any]]) -> Sequence[Finding]:
        registrations = await _read_registrations(backend)
        groups = [key for key in self._handlers_by_group() if key[0] in topics]

        findings = list(find_mixed_groups(groups, registrations))
        for name, topic in topics.items():
            findings += find_different_keys(topic, registrations)
            if name in self._schedules:
                findings += find_shared_schedules(self._schedules[name], registrations)
        return findings


async def _read_registrations(backend: Backend) -> Sequence[Registration]:
    async with asyncio.timeout(READ_TIMEOUT_SECONDS):
        snapshots = [await read_current_snapshot(cast("KeepsMetadata", member)) for member in members_of(backend)]
    return [registration for snapshot in snapshots for registration in snapshot.live_registrations()]
