"""Counts sequential round trips: the requests that a client could send only after the response to an earlier one."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass

from tests.support.servers.proxy import CHUNK, Direction, Proxy

__all__ = ["CountingProxy", "RoundTrips"]


@dataclass
class RoundTrips:
    """A logical clock for all connections through some proxies.

    A request follows every response that was delivered before it, so `sequential` is an upper bound. It is close if the
    proxies' delay is long compared with the time that the client needs for a response.

    Attributes:
        sequential: The length of the longest chain of requests that have a response.
        requests: The number of writes that reached a proxy from a client.
        connections: The number of connections that clients have opened.
    """

    sequential: int = 0
    requests: int = 0
    connections: int = 0

    def __sub__(self, earlier: RoundTrips) -> RoundTrips:
        return RoundTrips(*(count - vars(earlier)[name] for name, count in vars(self).items()))


@dataclass
class _Connection:
    clock: int = 0
    """The position in the chain of the latest request that has reached the server."""


_connection: ContextVar[_Connection] = ContextVar("connection")


class CountingProxy(Proxy):
    """Adds to `counts`. Its only fault is `delay`, under which several chunks can be in transit."""

    def __init__(self, listen: int, target: int, counts: RoundTrips) -> None:
        super().__init__(listen, target)
        self._counts = counts

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._counts.connections += 1
        _connection.set(_Connection())
        await super()._serve(reader, writer)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
        connection = _connection.get()

        def deliver(chunk: bytes, clock: int) -> None:
            if direction == "up":
                connection.clock = clock
            else:
                self._counts.sequential = max(self._counts.sequential, clock)
            if not writer.is_closing():
                writer.write(chunk)

        with suppress(OSError):
            while chunk := await reader.read(CHUNK):
                self._counts.requests += direction == "up"
                clock = self._counts.sequential + 1 if direction == "up" else connection.clock
                self._loop.call_later(self._delay, deliver, chunk, clock)
        await asyncio.sleep(self._delay)  # the last chunks are still in transit
