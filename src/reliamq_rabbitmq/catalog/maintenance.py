"""The connections that maintenance jobs share, each job on its own channels.

There are two, because a memory or disk alarm blocks a connection that has published, and the status must stay readable.
Outside a job, these functions open new connections, which `purpose` names.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import NamedTuple

from reliamq.runtime.client_cache import borrow, in_maintenance_job
from reliamq_rabbitmq.catalog.topology import require_metadata_store
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel_pool import ChannelPool, open_channel_pool
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import open_connection

__all__ = ["borrow_connections", "borrow_pool", "borrow_publishing_connection", "borrow_reading_connection"]


class Connections(NamedTuple):
    """Two connections to the same node. Nothing may be published on `reading`."""

    reading: Connection
    publishing: ChannelPool


def borrow_connections(settings: RabbitmqSettings) -> AbstractAsyncContextManager[Connections]:
    """Provide both connections. Raises the errors of `reliamq_rabbitmq.wire.connection.connect`."""
    return borrow(_open_connections, settings, partial(_is_usable, settings))


@asynccontextmanager
async def borrow_reading_connection(settings: RabbitmqSettings, purpose: str) -> AsyncIterator[Connection]:
    """Provide a connection on which the caller publishes nothing."""
    if not in_maintenance_job():
        async with open_connection(settings, purpose) as connection:
            yield connection
    else:
        async with borrow_connections(settings) as connections:
            yield connections.reading


@asynccontextmanager
async def borrow_pool(settings: RabbitmqSettings, purpose: str) -> AsyncIterator[ChannelPool]:
    """Provide a pool for a caller that publishes. Reading a journal does that too."""
    if not in_maintenance_job():
        async with open_channel_pool(settings, purpose) as pool:
            yield pool
    else:
        async with borrow_connections(settings) as connections:
            yield connections.publishing


@asynccontextmanager
async def borrow_publishing_connection(settings: RabbitmqSettings, purpose: str) -> AsyncIterator[Connection]:
    """Provide the connection of `borrow_pool`."""
    async with borrow_pool(settings, purpose) as pool:
        channel = await pool.get(time.monotonic() + settings.request_timeout_seconds)
        yield channel.owner


@asynccontextmanager
async def _open_connections(settings: RabbitmqSettings) -> AsyncIterator[Connections]:
    async with (
        open_connection(settings, "status") as connection,
        open_channel_pool(settings, "questions to members", near=connection) as pool,
    ):
        yield Connections(connection, pool)


async def _is_usable(settings: RabbitmqSettings, connections: Connections) -> bool:
    if not connections.reading.is_opened or not connections.publishing.is_connected:
        return False

    await require_metadata_store(connections.reading, settings)
    return True
