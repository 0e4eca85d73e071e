"""The infrastructure of an application under test, which overrides dependencies and can deliver messages twice."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial

from reliamq.app.infrastructure import Infrastructure
from reliamq.app.registry import Registry
from reliamq.handlers import Batch, Handler
from reliamq.settings import Settings
from reliamq.spi import Backend, Delivery
from reliamq.testing.staging.clock import StageClock
from reliamq.testing.staging.subscription import CRASHED

__all__ = ["StagedSurroundings"]


class StagedSurroundings(Infrastructure):
    """The infrastructure of an application under test.

    Attributes:
        replaced: The values that override provided dependencies, by type.
        wrap: Returns the handler to run in place of a declared one.
        delivers_twice: Whether each message is delivered again after its handler has succeeded.
        registry: The declarations that the most recent worker runs.
    """

    polls_pauses = False  # polling the database for paused groups would slow down the start of each test
    logs_audit = False  # a test's broker is not the one that is deployed, and need not be durable
    uses_application_engines = False  # they lead to the application's real database

    def __init__(self, settings: Settings, backend: Backend, clock: StageClock) -> None:
        super().__init__(settings, backend, clock)
        self.replaced: dict[type, object] = {}
        self.wrap: Callable[[Handler], Handler] = lambda handler: handler
        self.delivers_twice = False
        self.registry = Registry()

    def registry_for_worker(self, registry: Registry) -> Registry:
        staged = _RegistryWithOverrides(registry, dict(self.replaced))
        staged.handlers = {
            key: [self.wrap(_limit_batching(handler)) for handler in handlers]
            for key, handlers in registry.handlers.items()
        }
        staged.middleware = [self._redeliver_if_enabled, *registry.middleware]
        staged.redactors = [partial(_redact_unless_simulated, redact) for redact in registry.redactors]

        self.registry = staged
        return staged

    # The names under which these two members were released
    hears_pauses = polls_pauses
    changed = registry_for_worker

    async def _redeliver_if_enabled(self, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        if self.delivers_twice:  # simulates a lost acknowledgement
            await call_next()


def _redact_unless_simulated(redact: Callable[[str], str], text: str) -> str:
    """Apply the user's function, except to the text by which the harness recognizes a simulated crash."""
    return text if text.startswith(CRASHED) else redact(text)


def _limit_batching(handler: Handler) -> Handler:
    """Cap the time for collecting a batch at its default, because it elapses in real time."""
    if handler.batch is None or not handler.takes_list:  # the harness's middleware runs around each message's commit
        return replace(handler, batch=None)

    # An explicit time makes the batch wait, so that messages that a test publishes together form one batch
    seconds = min(handler.batch.within, Batch().within).total_seconds()
    return replace(handler, batch=replace(handler.batch, within=timedelta(seconds=seconds)))


class _RegistryWithOverrides(Registry):
    """A registry that never creates an overridden dependency. An override may be of any class."""

    def __init__(self, registry: Registry, replaced: Mapping[type, object]) -> None:
        vars(self).update(vars(registry))
        self.providers = {kind: value for kind, value in registry.providers.items() if kind not in replaced}
        self._replaced = replaced

    @asynccontextmanager
    async def open_providers(self) -> AsyncIterator[Mapping[type, object]]:
        async with super().open_providers() as provided:
            yield {**provided, **self._replaced}
