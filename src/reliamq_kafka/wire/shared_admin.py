"""Shares one admin client among the parts of a backend, because each client connects to every broker."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from reliamq.runtime.sharing import Shared, keep_during_startup
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, open_admin

__all__ = ["shared_admin"]

_admins = Shared(partial(open_admin, is_shared=True), key=id)


@asynccontextmanager
async def shared_admin(settings: KafkaSettings) -> AsyncIterator[Admin]:
    """Provide the admin client for these settings in the running event loop. Raises as `open_admin`."""
    async with AsyncExitStack() as separate:
        async with _admins.use(settings) as admin:
            if await admin.failover.is_connected():
                await keep_during_startup(_admins.instance(settings))
                yield admin
                return

            # A new client reports why the cluster is unreachable, or finds brokers that have moved to other addresses.
            new_admin = await separate.enter_async_context(open_admin(settings))
            if await admin.failover.is_connected():  # it was only slow
                await separate.aclose()
                yield admin
                return

        yield new_admin
