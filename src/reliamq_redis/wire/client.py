"""Makes redis-py's clients, one for each server.

They never repeat a command, and trust only the certificates that the settings allow.  All private parts of redis-py
that reliamq uses are here; `tests/backends/redis/test_client.py` names them.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from hiredis import pack_command
from redis.asyncio import Connection, ConnectionPool, Redis, SSLConnection
from redis.asyncio.retry import Retry as ClientRetry
from redis.backoff import NoBackoff
from redis.exceptions import RedisError
from redis.maint_notifications import MaintNotificationsConfig

from reliamq.parts.closing import close_in_time
from reliamq_redis.settings import RedisSettings

__all__ = ["Address", "close_clients", "make_client"]

Address = tuple[str, int]
MOST_CONNECTIONS = 300
"""A share waits on one connection and writes on another: 64 streams, and what else there is."""


def make_client(settings: RedisSettings, context: ssl.SSLContext | None, address: Address) -> Redis:
    """Make a client for one server, without connecting.  context: for TLS; None: the connection is not encrypted."""
    secret = settings.password
    options: dict[str, Any] = {
        "connection_class": _Plain,
        "client_name": "reliamq",
        "db": settings.database,
        "socket_connect_timeout": settings.request_timeout_seconds,
        "socket_timeout": None,  # each answer has a limit of its own
        "retry": ClientRetry(NoBackoff(), 0),
        # With these notifications the client uses idle connections without a look whether they have ended
        "maint_notifications_config": MaintNotificationsConfig(enabled=False),
    }
    if secret is not None:
        options |= {"username": settings.username, "password": secret.get_secret_value()}
    if context is not None:
        options |= {"connection_class": _Encrypted, "context": context}
    host, port = address
    return Redis.from_pool(ConnectionPool(host=host, port=port, max_connections=MOST_CONNECTIONS, **options))


class _Plain(Connection):
    """A connection that lets hiredis write the arguments of scripts, of which there may be one for each message."""

    def pack_command(self, *command: Any) -> list[bytes]:
        """Return a command as the server reads it.  redis-py alone would take ten times as long."""
        return [pack_command(command)] if command[0] == "EVALSHA" else super().pack_command(*command)


class _Encrypted(_Plain, SSLConnection):
    """A connection that uses the TLS context of reliamq's settings instead of the one that redis-py makes."""

    def __init__(self, *, context: ssl.SSLContext, **options: Any) -> None:
        super().__init__(**options)
        self.ssl_context.context = context  # redis-py's own trusts the system's authorities besides ca_file

    async def disconnect(self, nowait: bool = False, *details: Any, **named: Any) -> None:
        """End the connection.  nowait: without waiting until the server closes its side."""
        if nowait and self._writer is not None:  # redis-py alone would wait all the same
            self._writer.transport.abort()
        await super().disconnect(nowait, *details, **named)


async def close_clients(clients: Sequence[Redis]) -> None:
    """Close all these clients within a limited time, also when the caller is cancelled."""
    await close_in_time(_close(clients), "a connection")


async def _close(clients: Sequence[Redis]) -> None:
    for client in clients:
        with suppress(RedisError, OSError):
            await client.aclose()
