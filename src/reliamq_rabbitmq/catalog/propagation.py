"""Waits until a change to the topology has reached all nodes of a cluster, and their disks."""

from __future__ import annotations

import asyncio

from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import version_of

__all__ = ["wait_for_other_nodes", "wait_for_queue_registration"]

ASYNC_BINDINGS_SINCE = (4, 2)
"""From this version on, a new binding may reach other nodes shortly after the broker has replied (RabbitMQ's
documentation, "Metadata store"). A message that is published on such a node in between would miss the new group.
"""
BINDING_PROPAGATION_SECONDS = 2.0
QUEUE_REGISTRATION_SECONDS = 1.5
"""A node saves its registry of quorum queues (Ra's `names.dets`) only after an idle timer period of 500 ms, so up to a
second after the last change. A node that crashes before that recreates the queue without its confirmed messages.
"""


async def wait_for_other_nodes(connection: Connection) -> None:
    """Give the other nodes time to learn of a change to the topology."""
    if version_of(connection) >= ASYNC_BINDINGS_SINCE:
        await asyncio.sleep(BINDING_PROPAGATION_SECONDS)


async def wait_for_queue_registration() -> None:
    """Give the nodes time to make new queues durable, before any message is routed to them."""
    await asyncio.sleep(QUEUE_REGISTRATION_SECONDS)
