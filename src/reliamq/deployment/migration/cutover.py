"""Moves the publishers of one topic from the previous broker to the new one (M1)."""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import replace
from typing import cast

from reliamq.brokers.routes import Broker
from reliamq.deployment.migration.barrier import Barrier
from reliamq.deployment.migration.readiness import Readiness
from reliamq.deployment.migration.routing import assign_active_broker
from reliamq.deployment.registry.entries import Phase
from reliamq.deployment.registry.watcher import Watcher
from reliamq.group_catalog.retirements import change_retirements, record_migration
from reliamq.spi import ListsGroups

__all__ = ["Cutover"]

logger = logging.getLogger("reliamq.deployment")


class Cutover:
    """Moves topics. Its methods raise the errors of either broker.

    Args:
        target: The metadata of the new broker.
        source: The metadata of the previous broker.
        new_broker: The new broker, which must pass its audit first.
    """

    def __init__(self, target: Watcher, source: Watcher, new_broker: Broker) -> None:
        self._target = target
        self._source = source
        self._new_broker = new_broker
        self._slots = asyncio.Semaphore(4)  # each topic that is being drained has connections to the broker

    async def attempt(self, topic: str) -> None:
        """Move a topic, unless a service is not ready or the topic cannot be drained now."""
        barrier = Barrier(self._source, topic)

        async def rehearse() -> bool:
            async with self._slots:
                return await self._is_ready(topic) and await barrier.rehearse()

        try:
            if await rehearse() and await barrier.announce(rehearse):
                async with self._slots:
                    if await self._is_ready(topic):
                        await change_retirements([self._target.backend, self._source.backend], topic, record_migration)
                        await self._switch(barrier, topic)
        finally:
            await barrier.release()

    async def _switch(self, barrier: Barrier, topic: str) -> None:
        target = self._target
        started = time.monotonic()
        if not await barrier.hold():
            return

        if not await barrier.wait_until_drained():
            logger.warning("topic '%s' did not drain in time; it stays on the previous broker for now", topic)
            return

        route = barrier.route
        closed = replace(
            route,
            phase=Phase.CLOSED,
            epoch=route.epoch + 1,
            successor=target.identity,
            successor_url=target.backend.url,
            hold_seconds=0.0,
        )
        if await barrier.advance(closed):
            await assign_active_broker(target, self._source, topic)
            seconds = time.monotonic() - started
            logger.info("topic '%s' is now published to %s, after a hold of %.1f s", topic, target.backend.url, seconds)

    async def _is_ready(self, topic: str) -> bool:
        await self._new_broker.durability_check.ensure()
        readiness = Readiness(await self._target.refresh(), await self._source.refresh(), self._target.identity)
        if readiness.of_services(topic):
            return False

        listing = (await cast("ListsGroups", self._source.backend).list_groups([topic]))[topic]
        if readiness.of_groups(topic, listing):
            return False

        declared = (await cast("ListsGroups", self._target.backend).list_groups([topic]))[topic]
        return listing.names <= declared.names
