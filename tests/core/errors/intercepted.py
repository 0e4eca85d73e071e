"""A backend wrapper with which a test acts between the steps of dead-lettering, and chooses crash counts."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from reliamq import Reliamq, Settings
from reliamq.spi import Ack


class Wrapper:
    def __init__(self, real, **overrides):
        self._real = real
        vars(self).update(overrides)

    def __getattr__(self, name):
        return getattr(self._real, name)


def intercepted_app(settings: Settings, at_step: Callable[[str], None] = lambda step: None) -> Reliamq:
    """Return an application that calls `at_step`. A message's header `crashes` replaces its number of crashes."""
    backend = Reliamq(settings).backend

    @asynccontextmanager
    async def dead_letters():
        async with backend.dead_letters() as store:

            async def add(records, *, deadline):
                at_step("before storing")
                outcomes = await store.add(records, deadline=deadline)
                at_step("after storing")
                return outcomes

            yield Wrapper(store, add=add)

    @asynccontextmanager
    async def subscription(topic, group, *, lease):
        async with backend.subscription(topic, group, lease=lease) as real:

            async def receive(limit, **options):
                return [
                    replace(delivery, crashes=int(delivery.message.headers.get("crashes", delivery.crashes)))
                    for delivery in await real.receive(limit, **options)
                ]

            async def settle(settlements):
                if not any(isinstance(settlement, Ack) for settlement in settlements):
                    return await real.settle(settlements)

                at_step("before acknowledging")
                late = await real.settle(settlements)
                if not late:
                    at_step("after acknowledging")
                return late

            yield Wrapper(real, receive=receive, settle=settle)

    return Reliamq(settings, backend=Wrapper(backend, dead_letters=dead_letters, subscription=subscription))
