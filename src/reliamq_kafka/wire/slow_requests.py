"""Keeps slow requests off the main connections of a shared admin client.

A broker handles the requests of a connection one at a time, and a timeout closes the connection. A request that waits
for a failed replica or for the controller would therefore hold up and fail the requests of all other users.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from itertools import count
from typing import Any

from aiokafka.client import AIOKafkaClient, ConnectionGroup
from aiokafka.protocol.admin import (
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteGroupsRequest,
    DeleteRecordsRequest,
)
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.produce import ProduceRequest

from reliamq.runtime.client_cache import in_maintenance_job
from reliamq_kafka.wire.offsets import StableOffsetsRequest
from reliamq_kafka.wire.private.client import connections_of

__all__ = ["SlowRequests"]

RARE_REQUESTS = (
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteGroupsRequest,
    DeleteRecordsRequest,
)
"""Each of these gets a new connection, which is closed afterwards."""
APPEND_GROUP = ConnectionGroup.COORDINATION + 1
"""Appends keep their connection. They are frequent, and all go to the only partition of the metadata topic."""
MAINTENANCE_GROUP = APPEND_GROUP + 1
"""The fetches of maintenance jobs keep their connection too. They may read a whole backlog from disk."""
STABLE_OFFSETS_GROUP = MAINTENANCE_GROUP + 1
"""A rebalance reads the offsets of all groups at once. They share a connection, which the last read closes."""
MAX_REQUESTS = 8
"""How many requests may be queued on a main connection, apart from the lookups of `Failover`.

A request's timeout includes those ahead of it, and a rebalance makes all subscriptions send at once.
"""
MAX_FETCHES = 2
"""How many fetches from the application's topics may be queued on a main connection.

A check for truncation reads a whole record batch. With a backlog on many topics, there would be hundreds of them.
"""


class SlowRequests:
    """Installs itself on a client, after `Failover`, and sends its slow requests on separate connections."""

    def __init__(self, client: AIOKafkaClient) -> None:
        self._connections = connections_of(client)
        self._users = Counter[tuple[int, int]]()  # of each temporary connection
        self._slots = defaultdict[int, asyncio.Semaphore](lambda: asyncio.Semaphore(MAX_REQUESTS))
        self._fetch_slots = defaultdict[int, asyncio.Semaphore](lambda: asyncio.Semaphore(MAX_FETCHES))
        self._send = client.send
        client.send = self._route

    async def _route(self, broker: int, request: Any, *, group: int = ConnectionGroup.DEFAULT) -> Any:
        if isinstance(request, RARE_REQUESTS):
            # The numbers are reused, because the client keeps an entry for each.
            group = next(number for number in count(STABLE_OFFSETS_GROUP + 1) if not self._users[broker, number])
            return await self._send_on_temporary_connection(broker, request, group)
        if isinstance(request, StableOffsetsRequest):
            return await self._send_on_temporary_connection(broker, request, STABLE_OFFSETS_GROUP)

        if isinstance(request, ProduceRequest):
            group = APPEND_GROUP
        elif isinstance(request, FetchRequest) and in_maintenance_job():
            group = MAINTENANCE_GROUP
        elif isinstance(request, FetchRequest) and not request.topics[0][0].startswith("reliamq."):
            async with self._fetch_slots[broker], self._slots[broker]:
                return await self._send(broker, request, group=group)
        elif group == ConnectionGroup.DEFAULT:
            async with self._slots[broker]:
                return await self._send(broker, request, group=group)
        return await self._send(broker, request, group=group)

    async def _send_on_temporary_connection(self, broker: int, request: Any, group: int) -> Any:
        key = broker, group
        self._users[key] += 1
        try:
            return await self._send(broker, request, group=group)
        finally:
            self._users[key] -= 1
            if not self._users[key] and (connection := self._connections.get(key)) is not None:
                connection.close()
