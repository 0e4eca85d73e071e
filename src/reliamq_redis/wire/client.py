"""Creates the redis-py client for one server.

The client never retries a command, and trusts only the configured certificate authorities. Every use of redis-py's
private API is in this module, and is covered by `tests/backends/redis/test_client.py`.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from redis.asyncio import Connection, ConnectionPool, Redis, SSLConnection
from redis.asyncio.retry import Retry as ClientRetry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError

from reliamq.parts.closing import close_in_time
from reliamq.parts.credentials import CredentialSource
from reliamq.runtime.inactivity import note_reply
from reliamq.runtime.requirements import refuse_outdated
from reliamq.runtime.transports import abort_transport
from reliamq_redis.settings import RedisSettings

__all__ = ["Address", "close_clients", "make_client"]

Address = tuple[str, int]
MAX_CONNECTIONS = 1_000_000
"""No limit, because the pool would raise an error instead of waiting. Its users limit their own concurrency."""
KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""The defaults of redis-py 8. Each platform has only some of these options."""

# An older client can be imported too, and would fail only when it connects
refuse_outdated("redis")


def make_client(
    settings: RedisSettings, context: ssl.SSLContext | None, address: Address, *, is_sentinel: bool = False
) -> Redis:
    """Create a client without connecting. If `context` is None, it does not use TLS."""
    secret = settings.password
    keepalive = {getattr(socket, name): value for name, value in KEEPALIVE_OPTIONS.items() if hasattr(socket, name)}
    options: dict[str, Any] = {
        "connection_class": _Connection,
        "client_name": "reliamq",
        "db": settings.database,
        "socket_connect_timeout": settings.request_timeout_seconds,
        "socket_timeout": None,  # each request has its own timeout
        "socket_keepalive": True,
        "socket_keepalive_options": keepalive,
        "retry": ClientRetry(NoBackoff(), 0),
        # With RESP3, the form of a parsed reply depends on the version of redis-py. It would also enable maintenance
        # notifications, with which redis-py reuses idle connections without checking that they are open
        "protocol": 2,
    }
    if secret is not None:
        # Without a user name, a server that needs no password would reject `AUTH`
        options |= {"username": settings.username or "default", "password": secret.get_secret_value()}
    elif (source := settings.credential_source) is not None:
        options["redis_connect_func"] = partial(_log_in, source, settings.username, is_sentinel)
    if context is not None:
        options |= {"connection_class": _TlsConnection, "context": context}

    host, port = address
    return Redis.from_pool(ConnectionPool(host=host, port=port, max_connections=MAX_CONNECTIONS, **options))


async def _log_in(source: CredentialSource, username: str | None, is_sentinel: bool, connection: Connection) -> None:
    """Run the handshake of a new connection with the current credentials."""
    # redis-py's `credential_provider` would not learn whether the server has accepted them
    try:
        credentials = await source.get()
        connection.username = credentials.user or username or "default"
        connection.password = credentials.password
        await connection.on_connect()
    except BaseException as error:
        if isinstance(error, AuthenticationError):
            source.rejected()
        await connection.disconnect(nowait=True)  # or the next command would run on it without authentication
        raise

    if not is_sentinel:  # Sentinels have their own users, and often accept any password
        source.accepted()


class _Connection(Connection):
    """Restarts the inactivity timeouts at each step of the handshake, which takes several round trips."""

    can_read = getattr(Connection, "can_read", None) or Connection.can_read_destructive  # its name before redis-py 8

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)

        # CLIENT SETINFO would cost each connection a round trip. No argument turns it off in all versions of redis-py
        self.driver_info = None
        self.lib_name = None
        self.lib_version = None

    async def send_command(self, *args: Any, **kwargs: Any) -> None:
        note_reply()
        await super().send_command(*args, **kwargs)


class _TlsConnection(_Connection, SSLConnection):
    """Uses reliamq's TLS context instead of the one that redis-py builds."""

    def __init__(self, *, context: ssl.SSLContext, **options: Any) -> None:
        super().__init__(**options)
        self.ssl_context.context = context  # redis-py's context also trusts the system CAs when ca_file is set

    async def disconnect(self, nowait: bool = False, *details: Any, **named: Any) -> None:
        """Close the connection. With `nowait`, do not wait for the server to close its side."""
        if nowait and self._writer is not None:  # redis-py would still wait for the TLS shutdown
            abort_transport(self._writer.transport)
        await super().disconnect(nowait, *details, **named)


async def close_clients(clients: Sequence[Redis]) -> None:
    """Close the clients within a time limit, even if the caller is cancelled."""
    await close_in_time(_close(clients), "a connection")


async def _close(clients: Sequence[Redis]) -> None:
    for client in clients:
        with suppress(RedisError, OSError):
            await client.aclose()
