"""Sends the audit's read-only commands."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from redis.exceptions import ResponseError

from reliamq.spi import BrokerUnavailable
from reliamq_redis.wire.errors import is_slot_unavailable, may_have_moved
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["Inspector"]


class Inspector:
    """Sends read-only commands to individual servers. Concurrent commands share round trips."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers

    async def execute(self, address: Address, *command: Any) -> Any:
        """Run a command on one server, and parse its reply. Raises one of `CLIENT_ERRORS` on failure."""
        return await self._servers.submit(address, *command, parse=True)

    async def query_server(self, address: Address, *command: Any) -> Any:
        """Like `execute`, but return None if the server rejects the command, unless the topology has changed."""
        return await self._unless_rejected(self.execute(address, *command))

    async def _unless_rejected(self, request: Awaitable[Any]) -> Any:
        try:
            return await request
        except ResponseError as error:
            if may_have_moved(error) and not is_slot_unavailable(error):
                self._servers.invalidate()
                raise
            return None

    async def is_disabled(self, address: Address, *command: Any) -> bool:
        """Return whether a server lacks a command altogether, so that no permission would allow it."""
        try:
            await self.execute(address, *command)
        except ResponseError as error:
            return "unknown command" in str(error)
        return False

    async def query_key(self, key: str, *command: Any) -> Any:
        """Like `query_server` on a key's primary, but pipelined and unparsed. Also None if the key has no primary."""
        try:
            address = await self._servers.primary_for(key)
        except BrokerUnavailable:
            return None
        return await self._unless_rejected(self._servers.submit(address, *command))
