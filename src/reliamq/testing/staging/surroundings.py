"""Gives the worker on a stage the values that the test has replaced, and delivers messages twice if it says so."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace

from reliamq.app.environment import Environment
from reliamq.app.registry import Registry
from reliamq.handlers import Batch, Handler
from reliamq.settings import Settings
from reliamq.spi import Backend, Delivery
from reliamq.testing.staging.clock import StageClock

__all__ = ["StagedSurroundings"]


class StagedSurroundings(Environment):
    """The surroundings of an application under test.

    replaced: what handlers get in place of provided values.  wrap: returns what runs in place of a handler.
    registry: what the latest worker runs.
    """

    hears_pauses = False  # asking the database would make each test start more slowly

    def __init__(self, settings: Settings, backend: Backend, clock: StageClock) -> None:
        super().__init__(settings, backend, clock)
        self.replaced: dict[type, object] = {}
        self.wrap: Callable[[Handler], Handler] = lambda handler: handler
        self.delivers_twice, self.registry = False, Registry()

    def changed(self, registry: Registry) -> Registry:
        self.registry = staged = _WithReplacements(registry, dict(self.replaced))
        staged.handlers = {key: [self.wrap(_hurried(one)) for one in group] for key, group in registry.handlers.items()}
        staged.middleware = [self._perhaps_twice, *registry.middleware]
        return staged

    async def _perhaps_twice(self, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        if self.delivers_twice:  # as after a lost acknowledgement
            await call_next()


def _hurried(handler: Handler) -> Handler:
    """Let a batch gather no longer than by default, because it does that in real time."""
    if handler.batch is None or not handler.takes_list:  # the stage's middleware runs around each message's commit
        return replace(handler, batch=None)
    return replace(handler, batch=replace(handler.batch, within=min(handler.batch.within, Batch().within)))


class _WithReplacements(Registry):
    """Never makes a provided value that is replaced.  A replacement may be of any class."""

    def __init__(self, registry: Registry, replaced: Mapping[type, object]) -> None:
        vars(self).update(vars(registry))
        self.providers = {kind: value for kind, value in registry.providers.items() if kind not in replaced}
        self._replaced = replaced

    @asynccontextmanager
    async def open_providers(self) -> AsyncIterator[Mapping[type, object]]:
        async with super().open_providers() as made:
            yield {**made, **self._replaced}
