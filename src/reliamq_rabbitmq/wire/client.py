"""The aio-pika connection to one node, and the aio-pika channel for declarations.

aio-pika opens connections and declares the topology. Publishing and consuming use `wire.channel.Channel`, which runs
directly on the aiormq connection underneath.

This is deliberately not aio-pika's `RobustConnection`, which would reconnect and redeclare on its own, without the
caller deciding about in-flight messages, and without reporting a deleted queue as lost data.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from math import inf
from typing import cast

import aio_pika
import aiormq
from aiormq.abc import ExceptionType
from aiormq.connection import TCPTransportFactory, TLSTransportFactory
from yarl import URL

from reliamq_rabbitmq.wire.transport import LenientTransport

__all__ = ["Connection", "TopologyChannel"]

MAX_CHANNELS = 65_535
MAX_OPENING_CHANNELS = 4
"""The broker reads nothing else from a connection while it opens a channel, so all other requests wait behind these."""


class Connection(aio_pika.Connection):
    """An aio-pika connection that tolerates undecodable messages, and exposes its aiormq connection.

    Args:
        url: The node's `amqp://` or `amqps://` URL, with the credentials.
        name: Names the connection in the broker's management interface.
        ssl_context: The TLS settings for an `amqps://` URL.

    Attributes:
        room_lock: Held by the channel that waits for room in the write queue.
        opening_slots: Held by the channels that are being opened.
        channel_opened_at: When the broker last opened a channel, on the monotonic clock.
        confirmed_at: When it last confirmed a message on any channel.
    """

    def __init__(self, url: URL, name: str, ssl_context: ssl.SSLContext | None) -> None:
        super().__init__(url, ssl_context=ssl_context, client_properties={"connection_name": name})
        self._stream = LenientTransport(TLSTransportFactory() if url.scheme == "amqps" else TCPTransportFactory())
        self.kwargs["transport_factory"] = self._stream  # aio-pika passes these arguments to `aiormq.connect`
        self._underlying: aiormq.Connection | None = None
        self._channel_number = 0
        self.room_lock = asyncio.Lock()
        self.opening_slots = asyncio.Semaphore(MAX_OPENING_CHANNELS)
        self.channel_opened_at = -inf
        self.confirmed_at = -inf

    @property
    def underlying(self) -> aiormq.Connection:
        """The aiormq connection. Unlike aio-pika's `transport`, it is still available after `close`."""
        if self._underlying is None:
            raise RuntimeError("the connection was never opened")
        return self._underlying

    @property
    def is_opened(self) -> bool:
        """Whether the connection is usable. aio-pika's `is_closed` only says whether `close` was called."""
        return self._underlying is not None and self._underlying.is_opened

    @property
    def close_reason(self) -> str:
        """The reply text with which the broker closed the connection, or empty."""
        return self._stream.reason

    @property
    def silent_seconds(self) -> float:
        """The time since anything has arrived, including heartbeats."""
        return time.monotonic() - self._stream.received_at

    def has_answered_within(self, seconds: float) -> bool:
        """Return whether the connection is open, and the broker has recently sent more than heartbeats."""
        return self.is_opened and time.monotonic() - self._stream.answered_at < seconds

    @property
    def channel_max(self) -> int:
        """How many channels the broker allows. It closes a connection that opens more."""
        return self.underlying.connection_tune.channel_max or MAX_CHANNELS

    async def is_blocked(self) -> bool:
        """Return whether the broker has blocked the connection because of a memory or disk alarm."""
        try:
            async with asyncio.timeout(0.01):
                await self.underlying.ready()
        except TimeoutError:
            return True
        return False

    def remove_write_limit(self) -> None:
        """Lift aiormq's limit of ten queued writes, for which hundreds of channels would have to take turns."""
        self.underlying.write_queue.full = lambda: False  # type: ignore[method-assign]

    def next_channel_number(self) -> int:
        """Return an unused channel number, or raise RuntimeError."""
        # The numbers rotate, because aiormq frees a number before the closing handshake of its channel has ended
        for _ in range(self.channel_max):
            self._channel_number = self._channel_number % self.channel_max + 1
            if self._channel_number not in self.underlying.channels:
                return self._channel_number
        raise RuntimeError(f"all {self.channel_max} channels are in use; raise channel_max in rabbitmq.conf")

    async def connect(self, timeout: float | None = None) -> None:
        """Connect and authenticate. Call `close` even if this fails or is cancelled."""
        await super().connect(timeout)
        if self.transport is not None:
            self._underlying = cast(aiormq.Connection, self.transport.connection)

    async def close(self, exc: ExceptionType | None = None) -> None:
        """Close the connection, and fail its pending requests with `exc`."""
        try:
            if self._underlying is None:
                # If `connect` is cancelled just as the handshake completes, aio-pika drops the open connection
                self._stream.abort()
            else:
                await self._underlying.close(exc)
        finally:
            # With a transport, aio-pika would wait for the closing handshake even after a cancellation. Without one,
            # it only marks itself as closed, which keeps its finalizer from starting a task.
            self.transport = None
            await super().close(exc)


class TopologyChannel(aio_pika.Channel):
    """Provides aio-pika's declaration methods on an aiormq channel that the caller opens and closes.

    A channel that aio-pika 10.2 opens itself leaves callbacks on its connection until that closes. A worker that
    retries a refused declaration several times a second would keep growing.
    """

    def __init__(self, connection: Connection, channel: aiormq.Channel) -> None:
        super().__init__(connection, publisher_confirms=False)
        self._underlying = channel

    async def get_underlay_channel(self) -> aiormq.Channel:
        """Return the channel on which aio-pika's queues and exchanges send their requests."""
        return self._underlying
