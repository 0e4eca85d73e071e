"""Keeps a connection for publishing, and opens the connection and its channels again when they have ended.

Publishing and receiving have separate connections.  If the broker runs short of memory or disk, it reads nothing from
connections that publish, so acknowledgements would not reach it there.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiormq.connection import Connection

from reliamq.runtime.tasks import keep_until_it_ends
from reliamq.spi import BrokerUnavailable
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.connection import close, close_channel, connect, new_channel, reaching, unavailable
from reliamq_rabbitmq.wire.servers import avoid_node

__all__ = ["Link", "open_link"]

RENEWED_SECONDS = 60.0
"""How long a channel that was replaced may still get confirms."""


class Link:
    """Gives out open channels for publishing.  channels: how many there are."""

    def __init__(self, settings: RabbitmqSettings, purpose: str, *, channels: int = 1) -> None:
        self._settings, self._purpose, self._channels = settings, purpose, channels
        self._connection: Connection | None = None
        self._open: dict[int, Channel] = {}
        self._linking = asyncio.Lock()

    async def get(self, deadline: float, number: int = 0) -> Channel:
        """Return the channel with this number, for one batch of messages.

        deadline: monotonic seconds.  Raises BrokerUnavailable if it cannot be opened by then.
        """
        channel = self._open.get(number)
        if channel is not None and channel.is_alive:
            return channel
        try:
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())), self._linking:
                if not await self._is_usable(number):
                    await self._link(number)
        except TimeoutError as error:
            raise unavailable(self._settings, "connecting by the deadline", error) from error
        return self._open[number]  # opened a moment ago, in the same turn of the loop

    async def _is_usable(self, number: int) -> bool:
        """Return whether the channel with this number can still be used."""
        channel = self._open.get(number)
        if channel is None or channel.lost is not None or not channel.connection.is_opened:
            return False
        # It may be silent only because the broker's memory or disk runs short.  Messages on a new channel could then
        # overtake those on this one.
        return channel.is_alive or await channel.is_blocked()

    async def _link(self, number: int) -> None:
        """Open a channel again, or the connection with all its channels."""
        silent = number in self._open and self._open[number].lost is None
        if silent:
            avoid_node(self._open[number].connection)
        if silent or self._connection is None or not self._connection.is_opened:
            await self.close()
            await self.open()
            return
        connection = self._connection
        try:
            await self._open_channel(connection, number)
        except BrokerUnavailable:
            avoid_node(connection)
            await self.close()  # it answers nothing
            raise

    async def open(self, near: Connection | None = None) -> None:
        """Open the connection and all its channels, if possible on the node of `near`.  Raises BrokerUnavailable."""
        connection = await connect(self._settings, self._purpose, near)
        try:  # all of them now, because a broker that is short of memory or disk opens none
            await asyncio.gather(*[self._open_channel(connection, number) for number in range(self._channels)])
        except BaseException:
            await close(connection)
            raise
        self._connection = connection

    async def _open_channel(self, connection: Connection, number: int) -> None:
        with reaching(self._settings, "opening a channel"):
            self._open[number] = await new_channel(connection, self._settings, confirms=True)

    def renew(self, number: int, channel: Channel) -> None:
        """Let the next call of `get` replace a channel that refuses messages.  number: as it was given to get."""
        # A channel always sends to the node that first led a queue.  While this node is frozen, the channel refuses
        # everything, even if the queue has a new leader (RabbitMQ 3.10).
        if self._open.get(number) is channel:
            del self._open[number]
            keep_until_it_ends(asyncio.ensure_future(_close_when_idle(channel)))

    async def close(self) -> None:
        """Close the connection within seconds, even if the broker does not answer."""
        connection, self._connection = self._connection, None
        self._open.clear()
        if connection is not None:
            await close(connection)


async def _close_when_idle(channel: Channel) -> None:
    await channel.idle(RENEWED_SECONDS)
    await close_channel(channel)


@asynccontextmanager
async def open_link(
    settings: RabbitmqSettings, purpose: str, *, channels: int = 1, near: Connection | None = None
) -> AsyncIterator[Link]:
    """Open a `Link` for the `with` block.  purpose: names the connection.  Raises BrokerUnavailable."""
    link = Link(settings, purpose, channels=channels)
    await link.open(near)
    try:
        yield link
    finally:
        await link.close()
