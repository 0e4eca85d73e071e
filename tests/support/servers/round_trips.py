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
    positions: list[int]
    """For each clock, the position in the chain of the latest request that has reached the server."""


_connection: ContextVar[_Connection] = ContextVar("connection")


class CountingProxy(Proxy):
    """Advances the `clocks`. Its only fault is `delay`, under which several chunks can be in transit."""

    def __init__(self, listen: int, target: int, *clocks: RoundTrips) -> None:
        super().__init__(listen, target)
        self._clocks = clocks

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for clock in self._clocks:
            clock.connections += 1
        _connection.set(_Connection([0] * len(self._clocks)))
        await super()._serve(reader, writer)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
        connection = _connection.get()

        def deliver(chunk: bytes, positions: list[int]) -> None:
            if direction == "up":
                connection.positions = positions
            else:
                for clock, position in zip(self._clocks, positions, strict=True):
                    clock.sequential = max(clock.sequential, position)
            if not writer.is_closing():
                writer.write(chunk)

        with suppress(OSError):
            while chunk := await reader.read(CHUNK):
                positions = self._count_request() if direction == "up" else connection.positions
                self._loop.call_later(self._delay, deliver, chunk, positions)
        await asyncio.sleep(self._delay)  # the last chunks are still in transit

    def _count_request(self) -> list[int]:
        for clock in self._clocks:
            clock.requests += 1
        return [clock.sequential + 1 for clock in self._clocks]
