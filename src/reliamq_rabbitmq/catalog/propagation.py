"""Waits until all nodes of a cluster know of a change to the topology."""

from __future__ import annotations

import asyncio

from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import version_of

__all__ = ["wait_for_other_nodes"]

ASYNC_BINDINGS_SINCE = (4, 2)
"""From this version on, a new binding may reach other nodes shortly after the broker has replied (RabbitMQ's
documentation, "Metadata store"). A message that is published on such a node in between would miss the new group.
"""
BINDING_PROPAGATION_SECONDS = 2.0


async def wait_for_other_nodes(connection: Connection) -> None:
    """Give the other nodes time to learn of a change to the topology."""
    if version_of(connection) >= ASYNC_BINDINGS_SINCE:
        await asyncio.sleep(BINDING_PROPAGATION_SECONDS)
