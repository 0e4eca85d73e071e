"""Runs the handlers of an application, with one member for each group on each topic."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial

import anyio

from reliamq.app.guards import open_guards
from reliamq.app.registry import GroupKey, Registry
from reliamq.app.vitals import Vitals
from reliamq.app.waiting import once_open
from reliamq.consuming import GroupMember, Pipeline
from reliamq.consuming.observing import Observer
from reliamq.consuming.suspects import Suspects
from reliamq.settings import Settings
from reliamq.spi import Backend, DeadLetters, EffectGuard, IdempotencyStore
from reliamq.telemetry import otel
from reliamq.telemetry.health import STUCK_SECONDS, Pulse

__all__ = ["Worker"]

logger = logging.getLogger("reliamq")


@dataclass
class Worker:
    """Handles messages until ``stop`` is set.  lease_store: None if the settings say where leases are kept."""

    settings: Settings
    backend: Backend
    registry: Registry
    lease_store: IdempotencyStore | None
    stop: anyio.Event
    _suspects: Suspects = field(default_factory=Suspects)

    async def run(self, vitals: Vitals) -> None:
        """Open what the handlers need, and run all members; see :meth:`reliamq.Reliamq.run_worker`."""
        pulses, backend = {key: self._pulse(key) for key in self.registry.handlers}, self.backend
        async with AsyncExitStack() as stack:
            vitals.expect(list(pulses.values()))
            providers = await stack.enter_async_context(self.registry.open_providers())  # this may block for a while
            await stack.enter_async_context(vitals.running(list(pulses.values()), self.stop))
            guarding = partial(open_guards, self.settings, self.registry.all_handlers(), self.lease_store)
            guards = await stack.enter_async_context(once_open(backend, guarding, stop=self.stop))
            # Open the guards first, because SQLAlchemy's instrumentation skips engines that are made inside ``quiet``
            stack.enter_context(otel.quiet())
            dead_letters = await stack.enter_async_context(once_open(backend, backend.dead_letters, stop=self.stop))
            members = [self._member(key, pulse, guards, providers, dead_letters) for key, pulse in pulses.items()]
            groups = ", ".join(f"'{topic}' for '{group}'" for topic, group in pulses)
            logger.info("consuming from %s: %s", backend.url, groups)
            async with anyio.create_task_group() as working:
                for member in members:
                    working.start_soon(member.run, self.stop)

    def _pulse(self, key: GroupKey) -> Pulse:
        longest = max(handler.timeout for handler in self.registry.handlers[key])
        return Pulse("topic '{}', group '{}'".format(*key), STUCK_SECONDS + longest.total_seconds())

    def _member(
        self,
        key: GroupKey,
        pulse: Pulse,
        guards: Mapping[str, EffectGuard],
        providers: Mapping[type, object],
        dead_letters: DeadLetters,
    ) -> GroupMember:
        (topic, group), handlers, backend = key, self.registry.handlers[key], self.backend
        types, continues = [handler.message_type for handler in handlers], self.settings.traces == "continue"
        observer = Observer(backend.name, topic, group, types, pulse, continues=continues)
        pipeline = Pipeline(
            self.registry.topics[topic],
            group,
            handlers,
            guards=guards,
            providers=providers,
            middleware=self.registry.middleware,
            note_error=observer.failed,
        )
        subscribe = partial(backend.subscription, topic, group, lease=self.settings.worker.lease)
        return GroupMember(
            once_open(backend, subscribe, stop=self.stop),
            dead_letters,
            pipeline,
            concurrency=self.registry.concurrency(key),
            settings=self.settings.worker,
            suspects=self._suspects,
            observer=observer,
        )
