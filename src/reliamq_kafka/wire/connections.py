"""Connections that authenticate with the current credentials, and again before their session expires (KIP-368).

A broker closes a connection that sends a request after its session has expired. aiokafka would recover, but each time
with failed requests, errors in the log, and a search for the group coordinator.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from typing import Any

from aiokafka.conn import AIOKafkaConnection, CloseReason
from aiokafka.errors import KafkaError

from reliamq.runtime.tasks import keep_until_it_ends
from reliamq.runtime.transports import abort_transport
from reliamq_kafka.authentication.login import PAUSE_SECONDS, AuthenticationError, Login, Secret
from reliamq_kafka.wire.private.client import transport_of
from reliamq_kafka.wire.sasl import LoginRejected, authenticate

__all__ = ["Connection", "SaslConnection", "open_connection"]

logger = logging.getLogger("reliamq.kafka")

RENEW_AFTER = 0.8
"""The fraction of a session after which it is renewed. By then, a cached token that limits the session is refreshed."""
HOLD_AFTER = 0.95
"""The fraction of a session after which requests wait for its renewal."""
MIN_MARGIN_SECONDS = 1.0
"""Requests also wait this close to the end of a session, because the broker may read them only after a fetch."""
MIN_INTERVAL_SECONDS = 1.05
"""A broker lets a connection re-authenticate at most once a second."""


async def open_connection(login: Login | None, host: str, port: int, **options: Any) -> AIOKafkaConnection:
    """Connect to a broker like aiokafka's `create_conn`, and authenticate if there is a login.

    Raises:
        KafkaError: The connection or its authentication failed.
        OSError: The broker is unreachable.
    """
    if login is None:
        connection = Connection(host, port, **options)
        await connection.connect()
        return connection

    login.check_pause(f"{host}:{port}")
    secret = await login.secret()
    connection = SaslConnection(login, host, port, **options)
    await connection.connect_as(secret)
    return connection


class Connection(AIOKafkaConnection):  # type: ignore[misc]  # the client has no types
    """A connection that closes its socket without waiting for the broker."""

    def close(self, reason: CloseReason | None = None, exc: BaseException | None = None) -> Any:
        """Close the connection, and return a future that is done when the socket is closed."""
        transport = transport_of(self)
        closed = super().close(reason, exc)

        # asyncio would wait up to 30 s for the broker to confirm the TLS shutdown, and leak the socket if the event
        # loop ends first. Outstanding requests have failed by now, so unsent data is of no use.
        if transport is not None:
            abort_transport(transport)
        return closed


class SaslConnection(Connection):
    """A connection that renews its session when it is used. Requests are always written in the order of their calls.

    `options` are those of aiokafka's connection, with a security protocol that does not include SASL.
    """

    def __init__(self, login: Login, host: str, port: int, **options: Any) -> None:
        self._login = login
        self._renewal: asyncio.Task[None] | None = None
        self._renew_at = math.inf
        self._hold_at = math.inf
        self._authenticated_at = -math.inf
        self._held_requests = 0
        self._held_order = asyncio.Lock()
        super().__init__(host, port, **options)

    async def connect_as(self, secret: Secret) -> None:
        """Connect and authenticate. After an error or a cancellation, the connection is closed."""
        await self.connect()
        try:
            await self._authenticate(secret)
        except BaseException as error:
            self.close()
            if isinstance(error, LoginRejected):
                raise self._login.rejected(f"{self.host}:{self.port}", str(error)) from error
            raise

    def send(self, request: Any, expect_response: bool = True) -> Any:
        """Send a request, and return an awaitable for its response."""
        now = time.monotonic()
        if now >= self._renew_at and self._renewal is None and self.connected():
            self._renewal = asyncio.create_task(self._renew(), name="Kafka re-authentication")
            keep_until_it_ends(self._renewal)

        if now < self._hold_at and not self._held_requests:
            return super().send(request, expect_response)
        return self._send_after_renewal(request, expect_response)

    def close(self, reason: CloseReason | None = None, exc: BaseException | None = None) -> Any:
        """Close the connection, and return a future that is done when the socket is closed."""
        if self._renewal is not None:
            self._renewal.cancel()
        return super().close(reason, exc)

    async def _send_after_renewal(self, request: Any, expect_response: bool) -> Any:
        self._held_requests += 1
        try:
            async with self._held_order:
                if self._renewal is not None:
                    await asyncio.wait({self._renewal})  # cancelling a request must not interrupt the exchange
                response = super().send(request, expect_response)
        finally:
            self._held_requests -= 1
        return await response

    async def _renew(self) -> None:
        """Renew the session. If that fails, close the connection, so that the client opens a new one."""
        try:
            await asyncio.sleep(self._authenticated_at + MIN_INTERVAL_SECONDS - time.monotonic())
            secret = await self._secret_for_renewal()
            if secret is not None:
                await self._authenticate(secret)
        except (LoginRejected, KafkaError, OSError) as error:
            # A broker also refuses a valid secret of another user here. The new connection reports a real problem.
            logger.debug("cannot re-authenticate to %s:%s; reconnecting: %s", self.host, self.port, error)
            super().close(CloseReason.AUTH_FAILURE, error)
        finally:
            self._renewal = None

    async def _secret_for_renewal(self) -> Secret | None:
        """Return the current secret, or None if it is unavailable but the session lasts long enough to try again."""
        try:
            return await self._login.secret()
        except AuthenticationError:
            if time.monotonic() >= self._hold_at:
                raise
        self._renew_at = min(time.monotonic() + PAUSE_SECONDS, self._hold_at)
        return None

    async def _authenticate(self, secret: Secret) -> None:
        self._hold_at = -math.inf  # no other request may come between those of the exchange
        seconds = await authenticate(super().send, self._login.mechanism, secret, self._login.extensions)
        self._login.accepted()

        now = time.monotonic()
        lifetime = math.inf if seconds is None else seconds
        self._authenticated_at = now
        self._hold_at = now + min(lifetime * HOLD_AFTER, lifetime - MIN_MARGIN_SECONDS)
        self._renew_at = min(now + lifetime * RENEW_AFTER, self._hold_at)
