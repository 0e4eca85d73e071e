"""A publishing connection with a fixed number of channels, which are reopened on demand.

Publishing and consuming use separate connections. During a memory or disk alarm, the broker stops reading from
connections that publish, so acknowledgements sent on them would not arrive.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from reliamq.runtime.tasks import keep_until_it_ends
from reliamq.spi import BrokerUnavailable
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import close, close_channel, connect, new_channel, translate_errors, unavailable
from reliamq_rabbitmq.wire.servers import avoid_node

__all__ = ["ChannelPool", "open_channel_pool"]

DRAIN_SECONDS = 60.0
"""How long a replaced channel stays open for its outstanding publisher confirms."""


class ChannelPool:
    """Provides open channels in confirm mode, on one connection.

    Args:
        settings: The cluster.
        purpose: Names the connection in the broker's management interface.
        channels: The number of channels.
    """

    def __init__(self, settings: RabbitmqSettings, purpose: str, *, channels: int = 1) -> None:
        self._settings = settings
        self._purpose = purpose
        self._size = channels
        self._connection: Connection | None = None
        self._channels: dict[int, Channel] = {}
        self._reopen_lock = asyncio.Lock()

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and self._connection.is_opened

    async def get(self, deadline: float, number: int = 0) -> Channel:
        """Return a channel for one batch of messages, reconnecting if necessary.

        Args:
            deadline: When to give up, in seconds on the monotonic clock.
            number: The index of the channel in the pool.

        Raises:
            BrokerUnavailable: The channel could not be opened by the deadline.
        """
        channel = self._channels.get(number)
        if channel is not None and channel.is_alive:
            return channel

        try:
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())), self._reopen_lock:
                if not await self._is_usable(number):
                    await self._reopen(number)
        except TimeoutError as error:
            raise unavailable(self._settings, "connecting by the deadline", error) from error

        return self._channels[number]  # still there, because nothing was awaited since it was opened

    async def _is_usable(self, number: int) -> bool:
        channel = self._channels.get(number)
        if channel is None or channel.lost is not None or not channel.owner.is_opened:
            return False

        # A channel that is silent because of a resource alarm must be kept. Messages on a new channel could overtake
        # those on this one.
        return channel.is_alive or await channel.is_blocked()

    async def _reopen(self, number: int) -> None:
        """Reopen a channel, or the whole connection if it is closed or confirms nothing on any channel."""
        silent = self._channels.get(number)
        if silent is not None and silent.lost is None:
            # Half, because other channels can have got their last confirms just after this one
            if time.monotonic() - silent.owner.confirmed_at < silent.silent_seconds / 2:
                await close_channel(silent)
            else:
                avoid_node(silent.owner)
                await self.close()

        if self._connection is None or not self._connection.is_opened:
            await self.close()
            await self.open()
            return

        connection = self._connection
        try:
            await self._open_channel(connection, number)
        except BrokerUnavailable:
            avoid_node(connection)
            await self.close()
            raise

    async def open(self, near: Connection | None = None) -> None:
        """Open the connection and all its channels, if possible on the node of `near`.

        Raises:
            BrokerUnavailable: No node accepted the connection, or a channel could not be opened.
        """
        connection = await connect(self._settings, self._purpose, near)
        try:
            # All channels are opened now, because a blocked connection cannot open any later
            await asyncio.gather(*[self._open_channel(connection, number) for number in range(self._size)])
        except BaseException:
            await close(connection)
            raise
        self._connection = connection

    async def _open_channel(self, connection: Connection, number: int) -> None:
        with translate_errors(self._settings, "opening a channel"):
            self._channels[number] = await new_channel(connection, self._settings, confirms=True)

    def renew(self, number: int, channel: Channel) -> None:
        """Discard a channel on which the broker nacks messages, so that the next `get` opens a new one."""
        # On RabbitMQ 3.10, a channel keeps sending to the node that first led a queue. While that node is frozen, every
        # publish on the channel is nacked, even after the queue has elected a new leader.
        if self._channels.get(number) is channel:
            del self._channels[number]
            keep_until_it_ends(asyncio.ensure_future(_close_when_idle(channel)))

    async def close(self) -> None:
        """Close the connection within seconds, even if the broker does not respond."""
        connection = self._connection
        self._connection = None
        self._channels.clear()
        if connection is not None:
            await close(connection)


async def _close_when_idle(channel: Channel) -> None:
    await channel.idle(DRAIN_SECONDS)
    await close_channel(channel)


@asynccontextmanager
async def open_channel_pool(
    settings: RabbitmqSettings, purpose: str, *, channels: int = 1, near: Connection | None = None
) -> AsyncIterator[ChannelPool]:
    """Open a `ChannelPool` for the `with` block.

    Raises:
        BrokerUnavailable: No node accepted the connection.
    """
    pool = ChannelPool(settings, purpose, channels=channels)
    await pool.open(near)
    try:
        yield pool
    finally:
        await pool.close()
